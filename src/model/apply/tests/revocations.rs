//! Tests of the revocations that follow a change of permissions, also across a step of the clock.

use super::*;

#[test]
fn change_of_permissions_revokes_only_older_tokens_with_other_grants() {
    let mut replica = Replica::new();
    replica.done(join("r", "a", 1));
    let listener = Permission {
        can_publish: false,
        ..permission()
    };
    let change = |replica: &mut Replica, to: &Permission| {
        let command = permit("r", "a", to.clone());
        let (reply, _) = replica.done(command.clone());
        replica.done(
            command
                .permission_revocation(&reply)
                .expect("changes permissions"),
        );
    };
    let old = UnixMillis(replica.now - 61_000);
    let new = UnixMillis(replica.now);
    let revoked = |replica: &Replica| {
        [
            (old, permission()),
            (
                old,
                Permission {
                    agent: true,
                    ..listener.clone()
                },
            ),
            (new, permission()),
        ]
        .map(|(issued_at, granted)| {
            replica
                .state
                .is_permission_revoked(&"r".into(), &"a".into(), issued_at, &granted)
        })
    };
    assert_eq!(revoked(&replica), [false; 3]);
    change(&mut replica, &listener);
    assert_eq!(revoked(&replica), [true, false, false]);
    assert!(!replica.state.is_revoked(&"r".into(), [&"a".into()], old));
    change(&mut replica, &permission());
    assert_eq!(revoked(&replica), [false, true, false]);
}

#[test]
fn step_back_of_the_clock_takes_deadlines_and_revocations_along() {
    const DAY_MS: u64 = 24 * 3_600_000;
    let mut replica = Replica::new();
    replica.advance_ms(DAY_MS);
    replica.done(Command::CreateRoom(create("empty")));
    replica.done(join("r", "never connects", 1));
    let key = crate::holders::RevocationKey::of(&"r".into(), &"a".into());
    replica.done(Command::RevokePermissions { key, permission: 0 });

    replica.now -= DAY_MS;
    replica.done(Command::StepClockBack);
    let now = UnixMillis(replica.now);
    assert!(
        !replica
            .state
            .is_permission_revoked(&"r".into(), &"a".into(), now, &permission())
    );
    for _ in 0..2 {
        replica.advance_ms(3_600_000);
        replica.done(Command::Expire);
    }
    assert!(replica.state.rooms.is_empty());
}
