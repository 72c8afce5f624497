package main

// Scenarios in which each node is a region. On Redis, all regions share one server.

import (
	"fmt"
	"strings"

	lk "github.com/livekit/protocol/livekit"
)

func listedEverywhere(id doc, status string) {
	for n := range 3 {
		on(n).poll("Egress.ListEgress", `{"egress_id":%q}`, id).becomes(`{"items":[{"status":"EGRESS_%s"}]}`, status)
	}
}

func init() {
	scenarios["regions_egress"] = func() {
		w := newEgress(0)
		use(0)
		for home := range 3 {
			room := fmt.Sprint("room", home)
			sid := on(home).api("RoomService.CreateRoom", `{"name":%q}`, room).at("sid")
			for n := range 3 {
				id := on(n).api("Egress.StartRoomCompositeEgress", `{"room_name":%q,%s}`, room, toS3).is(`{"room_id":%q}`, sid).at("egress_id")
				listedEverywhere(id, "ACTIVE")
				on(n).poll("Egress.ListEgress", `{"room_name":%q,"active":true}`, room).becomes(`{"items":[{"egress_id":%q}]}`, id)
				on((n+1)%3).api("Egress.StopEgress", `{"egress_id":%q}`, id).is(`{"status":"EGRESS_ENDING"}`)
				listedEverywhere(id, "COMPLETE")
				egressEvents("egress", id).settles(`[{"event":"egress_started"},{"event":"egress_updated"},{"event":"egress_updated"},{"event":"egress_ended"}]`)
			}
		}
		for n := range 3 {
			on(n).api("Egress.ListEgress", `{}`).is(`{"items":[%s%s]}`, strings.Repeat(completed+",", 8), completed)
		}
		expect(w.count("Start") == 9 && hooks.count("egress") == 36, "%d starts and %d webhooks for 9 jobs", w.count("Start"), hooks.count("egress"))
	}

	scenarios["regions_sip"] = func() {
		w := newFleet(0)
		use(0)
		for n := range 3 {
			room := fmt.Sprint("room", n)
			on(n).poll("SIP.ListSIPOutboundTrunk", `{}`).becomes(`{"items":[{}]}`)
			call := on(n).withID(room).api("SIP.CreateSIPParticipant", dialRequest, w.trunk, room)
			on(n).api("SIP.TransferSIPParticipant", `{"room_name":%q,"participant_identity":"p","transfer_to":"tel:+15550111"}`, room)
			w.phone.got("Transfer").where(`{"sip_call_id":%q}`, call.at("sip_call_id")).settles(`[{}]`)
			w.phone.routed("+15550199", "+15550100", "").is(`{"room_name":"r"}`)
		}
		w.phone.got("CreateSIPParticipant")().is(`[{},{},{}]`)
	}

	// A backend's repeat may reach another region, as the SDKs' failover does.
	scenarios["regions_repeated_requests"] = func() {
		w := newFleet(0)
		use(0)
		createRoom("r")
		for _, c := range [][3]string{
			{"Egress.StartRoomCompositeEgress", `{"room_name":"r",` + toS3 + `}`, "egress_id"},
			{"SIP.CreateSIPParticipant", fmt.Sprintf(dialRequest, w.trunk, "r"), "participant_id"},
		} {
			first := on(1).withID(c[2]).api(c[0], "%s", c[1]).at(c[2])
			for _, n := range others(1) {
				on(n).withID(c[2]).api(c[0], "%s", c[1]).is(`{%q:%q}`, c[2], first)
			}
		}
		w.phone.got("CreateSIPParticipant").settles(`[{}]`)
		hooks.got("egress_started")().is(`[{}]`)
	}

	scenarios["regions_ingress"] = func() {
		w := newIngress(0)
		use(0)
		everywhere := func(id doc, item string) {
			for n := range 3 {
				on(n).poll("Ingress.ListIngress", `{"ingress_id":%q}`, id).becomes(`{"items":[%s]}`, item)
			}
		}
		for n := range 3 {
			info, pulled := on(n).api("Ingress.CreateIngress", rtmpInput), on(n).api("Ingress.CreateIngress", urlInput).at("ingress_id")
			pushed := info.at("ingress_id")
			everywhere(pushed, `{}`)
			check(w.push(info.at("stream_key").String()))
			everywhere(pushed, `{"state":{"status":"ENDPOINT_PUBLISHING"}}`)
			everywhere(pulled, `{"state":{"status":"ENDPOINT_PUBLISHING"}}`)
			on((n+1)%3).api("Ingress.UpdateIngress", `{"ingress_id":%q,"name":"new"}`, pushed)
			w.end(pulled.String())
			everywhere(pushed, `{"name":"new","state":{"status":null,"ended_at":"~."}}`)
			everywhere(pulled, `{"state":{"status":"ENDPOINT_COMPLETE"}}`)
			for _, id := range []doc{pushed, pulled} {
				hooks.got("ingress").where(`{"ingress_info":{"ingress_id":%q}}`, id).settles(`[{"event":"ingress_started"},{"event":"ingress_ended"}]`)
			}
		}
	}

	// The worker and the backend use the one region that must not store the records.
	scenarios["regions_record_survives"] = func() {
		backup := ask("backup_region", 0).number()
		third := 3 - backup
		use(third)
		w := newEgress(third)
		w.skipsJoin.Store(true)
		on(0).api("RoomService.CreateRoom", `{"name":"r"}`)
		start := func() doc { return startEgress("RoomComposite", `{"room_name":"r",%s}`, toS3) }
		before, during, after := start(), start(), start()
		stopEgress(before)
		expectCompleted(before)
		for _, id := range []doc{before, during, after} {
			ask("nodes_storing", id.String()).is(`[0,%d]`, backup)
		}
		killNodes(0)
		w.finish(during)
		expectCompleted(before, during)
		egressReaches(after, "ACTIVE")
		stopEgress(after)
		expectCompleted(after)
		const all = `{"items":[` + completed + `,` + completed + `,` + completed + `]}`
		for _, n := range others(0) {
			on(n).poll("Egress.ListEgress", `{"room_name":"r"}`).becomes(all)
		}
		startNodes(0)
		on(0).poll("Egress.ListEgress", `{}`).becomes(all)
		hooks.got("egress_ended").settles(`[{},{},{}]`)
	}

	scenarios["embedded_regions_are_separate"] = func() {
		subscriber := logIn(0)
		subscriber.command("*3 $9 subscribe $1 a :1", "SUBSCRIBE", "a")
		logIn(1).command(":", "PUBLISH", "a", "far")
		a, b := newEgress(0), newEgress(1)
		logIn(0).command(":", "PUBLISH", "a", "near")
		subscriber.expectReply("*3 $7 message $1 a $4 near")
		// On a shared bus, the busy worker would also win the second job.
		for n, w := range []*egressWorker{a, b} {
			id := on(n).api("Egress.StartWebEgress", webPage).at("egress_id")
			w.got("StartEgress")().is(`[{"egress_id":%q}]`, id)
		}
		listedEverywhere(on(2).api("Egress.StartWebEgress", webPage).at("egress_id"), "ACTIVE")
		expect(a.count("Start")+b.count("Start") == 3, "%d and %d starts for 3 jobs", a.count("Start"), b.count("Start"))
	}

	scenarios["regions_no_worker"] = func() {
		trunk := outboundTrunk()
		for n := range 3 {
			on(n).poll("SIP.ListSIPOutboundTrunk", `{}`).becomes(`{"items":[{}]}`)
		}
		expectUnavailable(trunk, "no .* worker is connected")
	}

	// The worker creates the room in a region that has no record of the request.
	scenarios["regions_repeats_without_room"] = func() {
		third := 3 - ask("backup_region", 0).number()
		use(third)
		w := newFleet(third)
		w.phone.refusal.Store(&lk.SIPStatus{Code: 603})
		for _, n := range []int{0, 0, 1, 2} {
			on(n).withID("a").try("SIP.CreateSIPParticipant", dialRequest, w.trunk, "r").is(`{"meta":{"sip_status_code":"603"}}`)
			on(n).withID("b").api("Egress.StartWebEgress", webPage)
			pause(1)
		}
		w.phone.got("CreateSIPParticipant").settles(`[{}]`)
		hooks.got("egress_started")().is(`[{}]`)
	}

	scenarios["regions_one_free_worker"] = func() {
		workers := []*egressWorker{newEgress(0), newEgress(1), newEgress(2)}
		for _, free := range []int{1, 2, 1, 2} {
			for n, w := range workers {
				w.full.Store(n != free)
			}
			on(0).api("Egress.StartWebEgress", webPage)
		}
	}

	scenarios["regions_removed"] = func() {
		backup := ask("backup_region", 0).number()
		use(3 - backup)
		newEgress(3 - backup)
		id := on(0).api("Egress.StartWebEgress", webPage).at("egress_id")
		egressReaches(id, "ACTIVE")
		killNodes(0)
		ask("remove_region", 0, backup)
		stopEgress(id)
	}
}
