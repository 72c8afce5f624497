package main

// Scenarios of the SIP API and of inbound calls.

import (
	"fmt"

	lk "github.com/livekit/protocol/livekit"
	"github.com/livekit/protocol/rpc"
)

// expectLogged waits for a log line that names a record and one of its fields.
func expectLogged(id doc, field string) {
	logged := func() bool { return matches(ask("log_lines", id.String()).value, `~\b`+field+`\b`) }
	expect(within(5, logged), "no log line names %s and %s", id, field)
}

func init() {
	scenarios["sip_records"] = func() {
		in, out := inboundTrunk(`"name":"n","numbers":["+15550100"],"auth_username":"u","auth_password":"hushhush-in"`), outboundTrunk()
		inboundTrunk(`"numbers":["+15550102"]`)
		try("SIP.CreateSIPInboundTrunk", `{"trunk":{"name":"open to all"}}`).is(invalid)
		try("SIP.CreateSIPOutboundTrunk", `{"trunk":{"address":"sip:carrier.test","numbers":["1"]}}`).is(invalid)
		api("SIP.UpdateSIPInboundTrunk", `{"sip_trunk_id":%q,"update":{"numbers":{"add":["+15550101"]}}}`, in).is(`{"name":"n","numbers":["+15550100","+15550101"]}`)
		api("SIP.ListSIPInboundTrunk", `{"numbers":["+15550101"]}`).is(`{"items":[{"sip_trunk_id":%q,"auth_password":"hushhush-in"}]}`, in)
		api("SIP.ListSIPOutboundTrunk", `{}`).is(`{"items":[{"auth_password":"hushhush-out"}]}`)
		api("SIP.UpdateSIPOutboundTrunk", `{"sip_trunk_id":%q,"replace":{"address":"other.test","numbers":["1"]}}`, out)
		api("SIP.GetSIPOutboundTrunk", `{"sip_trunk_id":%q}`, out).is(`{"trunk":{"sip_trunk_id":%q,"address":"other.test","auth_password":null}}`, out)

		const older = `{"trunk_ids":[%q],"rule":{"dispatch_rule_direct":{"room_name":"r"}}}` // without dispatch_rule
		rule := api("SIP.CreateSIPDispatchRule", older, in).at("sip_dispatch_rule_id")
		try("SIP.CreateSIPDispatchRule", older, in).is(invalid)
		api("SIP.UpdateSIPDispatchRule", `{"sip_dispatch_rule_id":%q,"update":{"name":"desk"}}`, rule)
		api("SIP.DeleteSIPTrunk", `{"sip_trunk_id":%q}`, in)
		try("SIP.GetSIPInboundTrunk", `{"sip_trunk_id":%q}`, in).is(notFound)
		api("SIP.ListSIPDispatchRule", `{}`).is(`{"items":[{"name":"desk","trunk_ids":[%q]}]}`, in)
		api("SIP.DeleteSIPDispatchRule", `{"sip_dispatch_rule_id":%q}`, rule)
		try("SIP.DeleteSIPDispatchRule", `{"sip_dispatch_rule_id":%q}`, rule).is(notFound)
	}

	scenarios["sip_trunk_choice"] = func() {
		w := newSIP()
		plain := inboundTrunk(`"numbers":["+15550100"],"auth_username":"u","auth_password":"hushhush-in","ringing_timeout":"9s","headers_to_attributes":{"X-A":"a"}`)
		try("SIP.CreateSIPInboundTrunk", `{"trunk":{"numbers":["15550100"]}}`).is(invalid)
		near := inboundTrunk(`"numbers":["+15550101"],"allowed_addresses":["192.0.2.0/24"],"allowed_numbers":["+15550199"]`)
		far := inboundTrunk(`"numbers":["+15550102"],"allowed_addresses":["198.51.100.0/24"]`)
		dispatchRule(`"trunk_ids":[%q,%q,%q],"rule":{"dispatch_rule_direct":{"room_name":"r"}}`, plain, near, far)
		w.routed("+15550199", "1-555-0100", "").is(`{"result":"ACCEPT","sip_trunk_id":%q,"ringing_timeout":"9s","headers_to_attributes":{"X-A":"a"}}`, plain)
		w.got("trunk")().is(`[{"sip_trunk_id":%q,"username":"u","password":"hushhush-in"}]`, plain)
		w.routed("15550199", "+15550101", "").is(`{"result":"ACCEPT","sip_trunk_id":%q}`, near)
		w.routed("+15550198", "+15550101", "").is(refused)
		w.routed("+15550199", "+15550102", "").is(refused)
		w.routed("+15550199", "+15550103", "").is(refused)
	}

	scenarios["sip_room_names"] = func() {
		w := newSIP()
		const shown = `"participant_identity":"sip_+15550199","participant_name":"Phone +15550199",
			"participant_attributes":{"sip.phoneNumber":"+15550199","sip.trunkPhoneNumber":"+15550100","sip.hostname":"carrier.test"}`
		const hidden = `"participant_identity":"sip_35a502bb1c7e2033","participant_name":"Phone 0199",
			"participant_attributes":{"sip.phoneNumber":null,"sip.trunkPhoneNumber":null,"sip.hostname":null}`
		inboundTrunk(`"numbers":["+15550100"]`)
		for _, c := range [][4]string{
			{"individual", `{"room_prefix":"call-"}`, `~^call-_\+15550199_\w{12}$`, shown},
			{"individual", `{"room_prefix":"call-"}`, `~^call-_0199_\w{12}$`, hidden},
			{"individual", `{"no_randomness":true}`, `+15550199`, shown},
			{"callee", `{"room_prefix":"line"}`, `line_+15550100`, shown},
			{"callee", `{"randomize":true}`, `~^\+15550100_\w{12}$`, hidden},
		} {
			rule := dispatchRule(`"rule":{"dispatch_rule_%s":%s},"hide_phone_number":%t`, c[0], c[1], c[3] == hidden)
			w.routed("+15550199", "+15550100", "").is(`{"room_name":%q,%s}`, c[2], c[3])
			api("SIP.DeleteSIPDispatchRule", `{"sip_dispatch_rule_id":%q}`, rule)
		}
	}

	scenarios["sip_rule_order"] = func() {
		w, trunk := newSIP(), inboundTrunk(`"numbers":["+15550100"]`)
		call := func(pin string) doc { return w.routed("+15550199", "+15550100", pin) }
		call("").is(refused)
		dispatchRule(`"rule":{"dispatch_rule_direct":{"room_name":"any"}}`)
		call("").is(`{"room_name":"any"}`)
		dispatchRule(`"trunk_ids":[%q],"rule":{"dispatch_rule_direct":{"room_name":"open"}}`, trunk)
		call("").is(`{"room_name":"open"}`)
		dispatchRule(`"trunk_ids":[%q],"rule":{"dispatch_rule_direct":{"room_name":"locked","pin":"1234"}}`, trunk)
		call("").is(`{"result":"REQUEST_PIN","room_name":null}`)
		call("1234").is(`{"result":"ACCEPT","room_name":"locked"}`)
		call("9999").is(refused)
		dispatchRule(`"trunk_ids":[%q],"inbound_numbers":["+15550199"],"rule":{"dispatch_rule_direct":{"room_name":"known"}}`, trunk)
		call("").is(`{"room_name":"known"}`)
	}

	scenarios["sip_inbound_agent"] = func() {
		w, agent, trunk := newSIP(), agentWorker("desk"), inboundTrunk(`"numbers":["+15550100"]`)
		rule := dispatchRule(`"rule":{"dispatch_rule_individual":{"room_prefix":"call"}},"metadata":"m","attributes":{"a":"1"},
			"room_config":{"agents":[{"agent_name":"desk","metadata":"hello"}]}`)
		room := w.inbound("+15550199", "+15550100").joined.Room.Name
		agent.got("job").settles(`[{"room":{"name":%q},"metadata":"hello"}]`, room)
		participant(room, "sip_+15550199").becomes(`{"kind":"SIP","metadata":"m","tracks":[{}],
			"attributes":{"a":"1","sip.callID":"~^SCL_","sip.trunkID":%q,"sip.ruleID":%q,"sip.callStatus":"active"}}`, trunk, rule)
	}

	scenarios["sip_outbound"] = func() {
		w, trunk := newSIP(), outboundTrunk()
		try("SIP.CreateSIPParticipant", `{"sip_trunk_id":%q,"room_name":"r"}`, trunk).is(invalid)
		call := api("SIP.CreateSIPParticipant", `{"sip_trunk_id":%q,"sip_call_to":"+15550199","room_name":"r","dtmf":"1w2","headers":{"X-B":"call"}}`, trunk).
			is(`{"participant_id":"~^PA_","participant_identity":"sip_+15550199","room_name":"r","sip_call_id":"~^SCL_"}`)
		api("SIP.CreateSIPParticipant", `{"trunk":{"hostname":"inline.test","auth_username":"v","auth_password":"hushhush-inline"},"sip_number":"+15550101",
			"sip_call_to":"+15550198","room_name":"r","participant_identity":"p","hide_phone_number":true,"max_call_duration":"60s"}`)
		w.got("CreateSIPParticipant")().is(`[
			{"address":"carrier.test","number":"+15550100","call_to":"+15550199","username":"u","password":"hushhush-out","transport":"SIP_TRANSPORT_TCP",
			 "dtmf":"1w2","headers":{"X-A":"trunk","X-B":"call"},"participant_attributes":{"sip.callID":%q,"sip.trunkID":%q,"sip.phoneNumber":"+15550199"}},
			{"address":"inline.test","number":"+15550101","password":"hushhush-inline","max_call_duration":"60s","participant_attributes":{"sip.phoneNumber":null}}]`,
			call.at("sip_call_id"), trunk)
	}

	// The error carries the SIP status, and the number is not dialled again.
	// The worker chooses the code. With LiveKit's protocol up to 1.51.0, it was resource_exhausted.
	scenarios["sip_busy"] = func() {
		w := newSIP()
		w.refusal.Store(&lk.SIPStatus{Code: 486, Status: "Busy Here"})
		try("SIP.CreateSIPParticipant", `{"sip_trunk_id":%q,"sip_call_to":"+15550199","room_name":"r","wait_until_answered":true}`, outboundTrunk()).
			is(`{"http":412,"code":"failed_precondition","meta":{"sip_status_code":"486","sip_status":"Busy Here","error_details":"~."}}`)
		w.got("CreateSIPParticipant").settles(`[{}]`)
	}

	scenarios["sip_transfer"] = func() {
		w := newSIP(0)
		call := api("SIP.CreateSIPParticipant", `{"sip_trunk_id":%q,"sip_call_to":"+15550199","room_name":"r","participant_identity":"p"}`, outboundTrunk())
		newSIP(1)
		user("r", "ann")
		const request = `{"room_name":"r","participant_identity":%q,"transfer_to":"tel:+15550111"}`
		try("SIP.TransferSIPParticipant", request, "ann").is(invalid)
		try("SIP.TransferSIPParticipant", request, "nobody").is(notFound)
		api("SIP.TransferSIPParticipant", request, "p")
		w.got("Transfer")().is(`[{"sip_call_id":%q,"transfer_to":"~tel:.15550111","ringing_timeout":"30s"}]`, call.at("sip_call_id"))
	}

	// The log names the trunk and the list that have refused a call.
	scenarios["sip_allow_lists"] = func() {
		w := newSIP()
		far := inboundTrunk(`"numbers":["+15550100"],"allowed_addresses":["198.51.100.0/24"]`)
		private := inboundTrunk(`"numbers":["+15550101"],"allowed_numbers":["+15550199"]`)
		dispatchRule(`"trunk_ids":[%q,%q],%s`, far, private, toRoom)
		w.routed("+15550199", "+15550100", "").is(refused)
		expectLogged(far, "allowed_addresses")
		w.routed("+15550198", "+15550101", "").is(refused)
		expectLogged(private, "allowed_numbers")
		w.routed("+15550199", "+15550101", "").is(`{"result":"ACCEPT"}`)
	}

	scenarios["sip_refusal_names_rule"] = func() {
		w, other := newSIP(), inboundTrunk(`"numbers":["+15550101"]`)
		inboundTrunk(`"numbers":["+15550100"]`)
		for _, c := range [][3]string{
			{"inbound_numbers", `"inbound_numbers":["+15550198"],` + toRoom, ""},
			{"numbers", `"numbers":["+15550101"],` + toRoom, ""},
			{"trunk_ids", fmt.Sprintf(`"trunk_ids":[%q],`, other) + toRoom, ""},
			{"pin", `"rule":{"dispatch_rule_direct":{"room_name":"r","pin":"1234"}}`, "9999"},
		} {
			rule := dispatchRule("%s", c[1])
			w.routed("+15550199", "+15550100", c[2]).is(refused)
			expectLogged(rule, c[0])
			api("SIP.DeleteSIPDispatchRule", `{"sip_dispatch_rule_id":%q}`, rule)
		}
	}

	scenarios["sip_own_io_service"] = func() {
		w, trunk := newSIP(), inboundTrunk(`"numbers":["+15550100"],"auth_username":"u","auth_password":"hushhush-in"`)
		w.router = must(rpc.NewIOInfoSIPClient(w.bus))
		dispatchRule(toRoom)
		pause(0.5) // the client subscribes in the background
		w.routed("+15550199", "+15550100", "").is(`{"result":"ACCEPT","sip_trunk_id":%q}`, trunk)
		w.got("trunk")().is(`[{"password":"hushhush-in"}]`)
		must(w.router.RecordCallContext(background, new(rpc.RecordCallContextRequest)))
	}

	scenarios["sip_rule_starts_recording"] = func() {
		phone, recorder := newSIP(), newEgress()
		inboundTrunk(`"numbers":["+15550100"]`)
		dispatchRule(`%s,"room_config":{"egress":{"room":{"layout":"grid",%s}}}`, toRoom, toS3)
		phone.inbound("+15550199", "+15550100")
		id := recorder.got("StartEgress").settles(`[{"room_composite":{"room_name":"r",%s}}]`, toS3).at("0.egress_id")
		egressReaches(id, "ACTIVE").is(`{"room_composite":{%s}}`, redacted)
	}

	scenarios["sip_repeated_dial"] = func() {
		trunk := outboundTrunk()
		call := func(node int, id string) doc {
			return on(node).withID(id).try("SIP.CreateSIPParticipant", dialRequest, trunk, id)
		}
		call(0, "answered").is(`{"code":"unavailable"}`)
		w := newSIP()
		result := call(1, "answered").is(`{"participant_id":"~^PA_"}`)
		call(2, "answered").is("%s", result)
		api("RoomService.DeleteRoom", `{"room":"answered"}`)
		call(0, "answered").is("%s", result)

		w.refusal.Store(&lk.SIPStatus{Code: 486, Status: "Busy Here"})
		result = call(0, "busy").is(`{"http":412,"meta":{"sip_status_code":"486"}}`)
		w.refusal.Store(nil)
		call(1, "busy").is("%s", result)
		w.got("CreateSIPParticipant").settles(`[{"room_name":"answered"},{"room_name":"busy"}]`)
	}
}
