package main

// Helpers for all scenarios, and the scenarios that span the three APIs.
// Egress requests need a browser, an encoder or the worker's own storage, so that native recording does not take them.

import (
	"fmt"
	"sync"
	"time"

	"github.com/livekit/protocol/auth"
	lk "github.com/livekit/protocol/livekit"
	"google.golang.org/protobuf/encoding/protojson"
)

const (
	toS3      = `"file_outputs":[{"filepath":"a.mp4","s3":{"access_key":"id","secret":"hushhush-s3","bucket":"b"}}]`
	redacted  = `"file_outputs":[{"s3":{"access_key":"{access_key}","secret":"{secret}","bucket":"b"}}]`
	toRTMP    = `"stream_outputs":[{"urls":["rtmp://tv.test/live/hushhush-stream"]}]`
	webPage   = `{"url":"https://page.test/",` + toS3 + `}`
	notFound  = `{"http":404,"code":"not_found"}`
	invalid   = `{"http":400,"code":"invalid_argument"}`
	urlInput  = `{"input_type":"URL_INPUT","url":"https://tv.test/a.m3u8","room_name":"r","participant_identity":"tv"}`
	rtmpInput = `{"room_name":"r","participant_identity":"obs"}`
	toRoom    = `"rule":{"dispatch_rule_direct":{"room_name":"r"}}`
	// dialRequest takes a trunk id and a room name.
	dialRequest = `{"sip_trunk_id":%q,"sip_call_to":"+15550199","room_name":%q,"participant_identity":"p","wait_until_answered":true}`
	completed   = `{"status":"EGRESS_COMPLETE","file_results":[{"size":"5000000000"}]}`
	refused     = `{"result":"REJECT"}`
)

func createRoom(name string) doc { return api("RoomService.CreateRoom", `{"name":%q}`, name) }

func participant(room, identity any) view {
	return poll("RoomService.GetParticipant", `{"room":%q,"identity":%q}`, room, identity)
}

func egressReaches(id doc, status string) doc {
	return poll("Egress.ListEgress", `{"egress_id":%q}`, id).becomes(`{"items":[{"status":"EGRESS_%s"}]}`, status).at("items.0")
}

// startEgress returns the id once the job is active.
func startEgress(kind, body string, args ...any) doc {
	return egressReaches(api("Egress.Start"+kind+"Egress", body, args...).at("egress_id"), "ACTIVE").at("egress_id")
}

func stopEgress(id doc) doc {
	api("Egress.StopEgress", `{"egress_id":%q}`, id).is(`{"status":"EGRESS_ENDING"}`)
	return egressReaches(id, "COMPLETE")
}

func ingressState(id doc) view {
	return func() doc { return api("Ingress.ListIngress", `{"ingress_id":%q}`, id).at("items.0.state") }
}

func inboundTrunk(fields string, args ...any) doc {
	return api("SIP.CreateSIPInboundTrunk", `{"trunk":{`+fields+`}}`, args...).is(`{"sip_trunk_id":"~^ST_"}`).at("sip_trunk_id")
}

func outboundTrunk() doc {
	return api("SIP.CreateSIPOutboundTrunk", `{"trunk":{"address":"carrier.test","numbers":["+15550100"],"transport":"SIP_TRANSPORT_TCP",
		"auth_username":"u","auth_password":"hushhush-out","headers":{"X-A":"trunk","X-B":"trunk"}}}`).at("sip_trunk_id")
}

func dispatchRule(fields string, args ...any) doc {
	return api("SIP.CreateSIPDispatchRule", `{"dispatch_rule":{`+fields+`}}`, args...).is(`{"sip_dispatch_rule_id":"~^SDR_"}`).at("sip_dispatch_rule_id")
}

func joinWithConfig(room, identity, config string) (*client, error) {
	var parsed lk.RoomConfiguration
	check(protojson.Unmarshal([]byte(config), &parsed))
	return join(must(userToken(room, identity).SetRoomConfig(&parsed).ToJWT()))
}

func egressEvents(prefix string, id doc) view {
	return hooks.got(prefix).where(`{"egress_info":{"egress_id":%q}}`, id)
}

// expectCompleted waits for each job's result and its only egress_ended. A worker repeats an unanswered update after up to 30 s.
func expectCompleted(ids ...doc) {
	for _, id := range ids {
		egressEvents("egress_ended", id).becomesWithin(70, `[{"egress_info":%s}]`, completed)
		egressReaches(id, "COMPLETE").is(completed)
	}
	pause(1.5)
	for _, id := range ids {
		egressEvents("egress_ended", id)().is(`[{}]`)
	}
}

// expectUnavailable checks that each node refuses a call to each kind of worker within 3 s.
func expectUnavailable(trunk doc, message string) {
	var calls sync.WaitGroup
	for method, body := range map[string]string{
		"Egress.StartWebEgress":    webPage,
		"Ingress.CreateIngress":    urlInput,
		"SIP.CreateSIPParticipant": fmt.Sprintf(dialRequest, trunk, "r"),
	} {
		for n := range 3 {
			calls.Go(func() {
				start := time.Now()
				on(n).try(method, "%s", body).is(`{"http":503,"code":"unavailable","msg":%q}`, "~"+message)
				expect(time.Since(start) < 3*time.Second, "%s took %v", method, time.Since(start))
			})
		}
	}
	calls.Wait()
}

// fleet is an egress worker and a SIP worker, with records for calls in both directions.
type fleet struct {
	recorder *egressWorker
	phone    *sipWorker
	trunk    doc
}

func newFleet(through ...int) fleet {
	inboundTrunk(`"numbers":["+15550100"]`)
	dispatchRule(toRoom)
	return fleet{newEgress(through...), newSIP(through...), outboundTrunk()}
}

// expectServed checks requests in both directions on each node in use. It gives the nodes and workers time to reconnect.
func (f fleet) expectServed() {
	for n := range 3 {
		if unused[n].Load() {
			continue
		}
		id := on(n).retry("Egress.StartWebEgress", webPage).is(`{"http":null}`).at("egress_id")
		egressReaches(id, "ACTIVE")
		stopEgress(id)
		on(n).retry("SIP.CreateSIPParticipant", dialRequest, f.trunk, id).is(`{"participant_id":"~^PA_"}`)
		f.phone.routed("+15550199", "+15550100", "").is(`{"room_name":"r"}`)
	}
}

func init() {
	scenarios["api_grants"] = func() {
		record, ingest := &auth.VideoGrant{RoomRecord: true}, &auth.VideoGrant{IngressAdmin: true}
		tokens := map[string]*auth.AccessToken{
			"roomRecord": token().SetVideoGrant(record), "ingressAdmin": token().SetVideoGrant(ingest),
			"admin": token().SetSIPGrant(&auth.SIPGrant{Admin: true}), "call": token().SetSIPGrant(&auth.SIPGrant{Call: true}),
			"roomAdmin": token().SetVideoGrant(&auth.VideoGrant{RoomAdmin: true, RoomCreate: true, Room: "r"}),
		}
		for _, c := range [][4]string{
			{"Egress.ListEgress", `{}`, "roomRecord", `{"http":null}`},
			{"Egress.StartRoomCompositeEgress", `{"room_name":"r",` + toS3 + `}`, "roomRecord", notFound},
			{"Ingress.ListIngress", `{}`, "ingressAdmin", `{"http":null}`},
			{"SIP.ListSIPOutboundTrunk", `{}`, "admin", `{"http":null}`},
			{"SIP.CreateSIPParticipant", `{"sip_trunk_id":"ST_none","sip_call_to":"1","room_name":"r"}`, "call", notFound},
			{"SIP.TransferSIPParticipant", `{"room_name":"r","participant_identity":"p","transfer_to":"tel:1"}`, "call with roomAdmin", ""},
		} {
			for name, grants := range tokens {
				if answer := (backend{grants: grants}).try(c[0], "%s", c[1]); name == c[2] {
					answer.is("%s", c[3])
				} else {
					expect(answer.at("code").String() == "unauthenticated", "%s with %s: %s", c[0], name, answer)
				}
			}
		}
	}

	scenarios["api_no_worker"] = func() {
		expectUnavailable(outboundTrunk(), "no .* worker is connected")
		api("Egress.ListEgress", `{}`).is(`{"items":[]}`)
		api("Ingress.ListIngress", `{}`).is(`{"items":[]}`)
	}

	scenarios["api_python_sdk"] = func() {
		phone, recorder, encoder := newSIP(), newEgress(), newIngress()
		check(encoder.push(ask("use_python_sdk").String()))
		phone.got("CreateSIPParticipant")().is(`[{"call_to":"+15550199","password":"hushhush-out"}]`)
		phone.routed("+15550199", "+15550100", "").is(`{"room_name":"desk"}`)
		recorder.got("StartEgress")().is(`[{"room_composite":{"room_name":"call",%s}},{"room_composite":{"room_name":"automatic"}}]`, toS3)
		hooks.got("ingress_started").becomes(`[{"ingress_info":{"room_name":"stream"}}]`)
	}
}
