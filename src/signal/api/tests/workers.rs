//! Tests of the calls that involve LiveKit's workers. `tests/interop/go/workers` runs them over a real bus.

use serde_json::Value;

use super::*;
use crate::api::worker::{CallError, CallResult};
use crate::psrpc::rpc::{EvaluateSipDispatchRulesRequest, SipCall, SipDispatchResult};
use crate::psrpc::wire::Response;

/// Makes a call with an idempotency key. Returns its error code, and the timeouts of its calls to workers in seconds.
fn attempt(
    world: &mut World,
    method: &str,
    body: &Value,
    result: &CallResult,
) -> (Option<Code>, Vec<u64>) {
    let parsed = parse(
        method,
        &ApiRequest {
            request_id: Some(RequestId(7)),
            ..request(&config(), &admin(), body.to_string().as_bytes())
        },
    );
    let Ok(Call::Steps { first, .. }) = parsed else {
        panic!("{parsed:?}")
    };
    let mut timeouts = Vec::new();
    let response = drive(
        world,
        |context| first.resume(context, ()),
        |call| {
            timeouts.push(call.timeout.as_secs());
            result.clone()
        },
    );
    (response.err().map(|error| error.code), timeouts)
}

fn dial_request(waits: bool) -> Value {
    json!({"trunk": {"hostname": "carrier.test"}, "sip_number": "1", "sip_call_to": "2", "room_name": "room", "wait_until_answered": waits, "ringing_timeout": "5s"})
}

#[test]
fn retry_dials_only_if_no_worker_got_the_first_attempt() {
    let busy = Response {
        error: "busy".into(),
        code: "resource_exhausted".into(),
        ..Response::default()
    };
    for (first, retry) in [
        (Ok(Response::default()), (None, vec![])),
        (Ok(busy), (Some(Code::ResourceExhausted), vec![])),
        (Err(CallError::NoResponse), (Some(Code::Aborted), vec![])),
        (Err(CallError::NoBid), (None, vec![80])),
    ] {
        let mut world = World::new();
        let mut dial = |result| {
            attempt(
                &mut world,
                "SIP/CreateSIPParticipant",
                &dial_request(true),
                &result,
            )
        };
        assert_eq!(dial(first).1, [80]);
        assert_eq!(dial(Ok(Response::default())), retry);
    }
}

#[test]
fn dialling_without_waiting_has_30_seconds() {
    assert_eq!(
        attempt(
            &mut World::new(),
            "SIP/CreateSIPParticipant",
            &dial_request(false),
            &Ok(Response::default())
        ),
        (None, vec![30])
    );
}

#[test]
fn rule_that_splits_its_calls_among_agents_is_refused() {
    let rule = json!({
        "rule": {"dispatch_rule_direct": {"room_name": "any"}},
        "agent_split": {"targets": [{"agent": {"agent_name": "helper"}, "weight": 1}]},
    });
    let created = run(
        &mut World::new(),
        "SIP/CreateSIPDispatchRule",
        json!({"dispatch_rule": rule}),
    );
    assert!(
        created
            .expect_err("is not supported")
            .msg
            .contains("agent_split")
    );
}

#[test]
fn trunk_and_rule_decide_an_inbound_call() {
    let mut world = World::new();
    let trunk = json!({"trunk": {"numbers": ["+1 (555) 0100"], "allowed_addresses": ["192.0.2.0/24"], "auth_password": "a password"}});
    run(&mut world, "SIP/CreateSIPInboundTrunk", trunk).expect("created");
    for (room, callers) in [("any", json!([])), ("known", json!(["+1-555-0199"]))] {
        run(&mut world, "SIP/CreateSIPDispatchRule", json!({"inbound_numbers": callers, "rule": {"dispatch_rule_direct": {"room_name": room}}})).expect("created");
    }
    assert!(
        !String::from_utf8_lossy(&flotilla_model::encoding::encode_snapshot(&world.state))
            .contains("a password")
    );
    for (from, to, source, room) in [
        ("1", "15550100", "192.0.2.7", "any"),
        ("15550199", "15550100", "::ffff:192.0.2.7", "known"),
        ("1", "without a trunk", "198.51.100.7", "any"),
    ] {
        let [from, to] = [from, to].map(|user| {
            Some(proto::SipUri {
                user: user.into(),
                ..Default::default()
            })
        });
        let request = EvaluateSipDispatchRulesRequest {
            call: Some(SipCall {
                from,
                to,
                source_ip: source.into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let response = drive(
            &mut world,
            |context| sip::inbound::dispatch(context, request, &mut IdSource::new([1; 32])),
            |_| Err(CallError::NoBus),
        )
        .expect("answered");
        assert_eq!(
            (response.result(), response.room_name.as_str()),
            (SipDispatchResult::Accept, room)
        );
    }
}

#[test]
fn concurrent_updates_of_one_record_both_apply() {
    let mut world = World::new();
    let id = run(
        &mut world,
        "SIP/CreateSIPInboundTrunk",
        json!({"trunk": {"numbers": ["1"]}}),
    )
    .expect("created")["sip_trunk_id"]
        .clone();
    let add = |number| json!({"sip_trunk_id": id, "update": {"numbers": {"add": [number]}}});
    let Ok(Call::Steps { first, .. }) = call("SIP/UpdateSIPInboundTrunk", &add("3")) else {
        panic!("has steps")
    };
    let slow = first.resume(
        Context {
            state: &world.state,
            config: &config(),
            now: WALL,
        },
        (),
    );
    run(&mut world, "SIP/UpdateSIPInboundTrunk", add("2")).expect("updated");
    let response = drive(&mut world, |_| slow, |_| Err(CallError::NoBus)).expect("updated");
    assert_eq!(
        serde_json::from_slice::<Value>(&response).expect("JSON")["numbers"],
        json!(["1", "2", "3"])
    );
}

#[test]
fn record_that_json_cannot_show_is_refused() {
    let trunk = proto::SipInboundTrunkInfo {
        numbers: vec!["1".into()],
        ringing_timeout: Some(pbjson_types::Duration {
            seconds: 1 << 50,
            nanos: 0,
        }),
        ..Default::default()
    };
    let body = proto::CreateSipInboundTrunkRequest { trunk: Some(trunk) }.encode_to_vec();
    let parsed = parse(
        "SIP/CreateSIPInboundTrunk",
        &ApiRequest {
            format: Format::Protobuf,
            ..request(&config(), &admin(), &body)
        },
    );
    let Ok(Call::Steps { first, .. }) = parsed else {
        panic!("{parsed:?}")
    };
    let refused = drive(
        &mut World::new(),
        |context| first.resume(context, ()),
        |_| Err(CallError::NoBus),
    );
    assert_eq!(
        refused.expect_err("out of range").code,
        Code::InvalidArgument
    );
}

#[test]
fn sip_lists_have_pages() {
    let mut world = World::new();
    for number in ["1", "2", "3"] {
        run(
            &mut world,
            "SIP/CreateSIPInboundTrunk",
            json!({"trunk": {"numbers": [number]}}),
        )
        .expect("created");
    }
    for method in ["SIP/ListSIPInboundTrunk", "SIP/ListSIPTrunk"] {
        let all = run(&mut world, method, json!({})).expect("listed")["items"].clone();
        let page = json!({"page": {"after_id": all[0]["sip_trunk_id"], "limit": 1}});
        assert_eq!(
            run(&mut world, method, page).expect("listed")["items"],
            json!([all[1]])
        );
    }
}
