//! Tests of the revocations that follow a change of permissions.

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
            (old, listener.clone()),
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
