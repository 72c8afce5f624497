package main

// Scenarios with failed nodes and workers, and with the procedures of the runbook.

import (
	"time"
)

// redialsOnce kills the node that waits for the callee, and repeats the request on another node.
func redialsOnce(victim int, ringingSeconds int32) {
	use(others(victim)...)
	w, trunk, first := newSIP(victim), outboundTrunk(), make(chan doc)
	w.ringing.Store(ringingSeconds)
	go func() { first <- on(victim).withID("dial").try("SIP.CreateSIPParticipant", dialRequest, trunk, "r") }()
	callee := participant("r", "p").becomes(`{"attributes":{"sip.callStatus":"dialing"}}`)
	killNodes(victim)
	(<-first).is(`{"http":0}`)
	for _, n := range others(victim) {
		on(n).withID("dial").retry("SIP.CreateSIPParticipant", dialRequest, trunk, "r").
			is(`{"participant_id":%q,"participant_identity":"p","room_name":"r","sip_call_id":%q}`, callee.at("sid"), w.got("Create")().at("0.sip_call_id"))
		participant("r", "p")().is(`{"attributes":{"sip.callStatus":"active"}}`)
	}
	w.got("CreateSIPParticipant").settles(`[{}]`)
}

// keepsResults ends 60 jobs within two seconds, and begins the fault in the middle.
func keepsResults(w *egressWorker, fault func()) {
	var ids []doc
	for range 60 {
		ids = append(ids, api("Egress.StartWebEgress", webPage).at("egress_id"))
	}
	for _, id := range ids {
		egressReaches(id, "ACTIVE")
	}
	go func() {
		for _, id := range ids {
			w.finish(id)
			pause(0.03)
		}
	}()
	pause(1)
	fault()
	expectCompleted(ids...)
}

// answersInbound expects an answer to every inbound call during this time.
func answersInbound(w *sipWorker, seconds float64) {
	for start := time.Now(); time.Since(start).Seconds() < seconds; pause(0.1) {
		w.routed("+15550199", "+15550100", "").is(`{"result":"ACCEPT","room_name":"r"}`)
	}
}

// keepsCredentials checks that each kind of sealed record still works after a procedure of the harness.
func keepsCredentials(procedure string) {
	inboundTrunk(`"numbers":["+15550100"],"auth_username":"u","auth_password":"hushhush-in"`)
	dispatchRule(`%s,"room_config":{"egress":{"room":{%s}}}`, toRoom, toS3)
	api("RoomService.CreateRoom", `{"name":"recorded","egress":{"participant":{"preset":"H264_1080P_30",%s}}}`, toS3)
	trunk, key := outboundTrunk(), api("Ingress.CreateIngress", rtmpInput).at("stream_key").String()
	ask(procedure)

	phone, recorder := newSIP(), newEgress()
	phone.routed("+15550199", "+15550100", "").is(`{"room_config":{"egress":{"room":{%s}}}}`, toS3)
	phone.got("trunk")().is(`[{"password":"hushhush-in"}]`)
	api("SIP.CreateSIPParticipant", dialRequest, trunk, "recorded")
	phone.got("CreateSIPParticipant")().is(`[{"password":"hushhush-out"}]`)
	recorder.got("StartEgress").becomes(`[{"participant":{%s}}]`, toS3)
	api("Ingress.ListIngress", `{}`).is(`{"items":[{"stream_key":%q}]}`, key)
	check(newIngress().push(key))
	hooks.got("ingress_started").becomes(`[{}]`)
	// The first 12 characters of a key are those of the ingress's id.
	ask("files_with", key[12:]).is(`[]`)
}

func init() {
	scenarios["fault_dial_follower_killed"] = func() { redialsOnce(others(leader())[0], 2) }

	// The callee rings for longer than a repeat waits for a missing participant.
	scenarios["fault_dial_leader_killed"] = func() { redialsOnce(leader(), 16) }

	scenarios["fault_dial_outcome_unknown"] = func() {
		victim := others(leader())[0]
		w, trunk := newSIP(others(victim)...), outboundTrunk()
		w.stalled.Store(true)
		first := on(victim).withID("dial")
		go first.try("SIP.CreateSIPParticipant", dialRequest, trunk, "r")
		w.got("CreateSIPParticipant").becomes(`[{}]`)
		killNodes(victim)
		start := time.Now()
		backend{requestID: "dial"}.retry("SIP.CreateSIPParticipant", dialRequest, trunk, "r").is(`{"code":"aborted"}`)
		expect(time.Since(start) > 8*time.Second && time.Since(start) < 20*time.Second, "the repeat took %v", time.Since(start))
		w.got("CreateSIPParticipant").settles(`[{}]`)
	}

	scenarios["fault_results_leader_killed"] = func() {
		victim := leader()
		keepsResults(newEgress(victim), func() { killNodes(victim) })
	}

	scenarios["fault_results_no_quorum"] = func() {
		survivor := others(leader())[0]
		keepsResults(newEgress(), func() {
			killNodes(others(survivor)...)
			pause(12)
			startNodes(others(survivor)...)
		})
	}

	scenarios["fault_inbound_no_quorum"] = func() {
		survivor := others(leader())[0]
		w := newFleet(survivor)
		killNodes(others(survivor)...)
		answersInbound(w.phone, 12)
	}

	scenarios["fault_inbound_node_frozen"] = func() {
		inboundTrunk(`"numbers":["+15550100"]`)
		dispatchRule(toRoom)
		for _, offset := range []int{1, 0} {
			victim := (leader() + offset) % 3
			w := newSIP(others(victim)...)
			ask("freeze", victim)
			answersInbound(w, 6)
			ask("thaw")
		}
	}

	// One room's jobs run before the kill, one room's are starting, and one room's start afterwards.
	scenarios["fault_automatic_leader_killed"] = func() {
		victim := leader()
		use(others(victim)...)
		w := newEgress(others(victim)...)
		w.skipsJoin.Store(true)
		const file = `"file_outputs":[{"filepath":"a.mp4"}]`
		record := func(room string) {
			retry("RoomService.CreateRoom", `{"name":%q,"egress":{"room":{"layout":"grid",%s},"tracks":{"filepath":"t/"},
			"participant":{"preset":"H264_1080P_30",%[2]s}}}`, room, file).is(`{"http":null}`)
			user(room, "ann").publish("mic")
		}
		record("before")
		hooks.got("egress_updated").becomes(`[{},{},{}]`)
		// An idle worker's low bid delays each start, so that the kill interrupts some.
		w.full.Store(true)
		idle := newEgress(others(victim)...)
		idle.skipsJoin.Store(true)
		record("during")
		killNodes(victim)
		record("after")
		expect(within(60, func() bool { return hooks.count("egress_updated") >= 9 }), "%d of 9 jobs are active", hooks.count("egress_updated"))
		pause(10)
		for _, room := range []string{"before", "during", "after"} {
			for _, kind := range []string{"room_composite", "participant", "track"} {
				hooks.got("egress_started").where(`{"egress_info":{%q:{"room_name":%q}}}`, kind, room)().is(`[{}]`)
			}
		}
		hooks.got("egress_ended")().is(`[]`)
		expect(w.count("Start") == 3 && idle.count("Start") == 6, "starts: %d and %d, expected 3 and 6", w.count("Start"), idle.count("Start"))
	}

	scenarios["fault_unlisted_jobs"] = func() {
		stream := func(w *ingressWorker, room string) doc {
			info := api("Ingress.CreateIngress", `{"room_name":%q,"participant_identity":"obs"}`, room)
			check(w.push(info.at("stream_key").String()))
			ingressState(info.at("ingress_id")).becomes(`{"status":"ENDPOINT_PUBLISHING","audio":{}}`)
			return info.at("ingress_id")
		}
		recorder, encoder := newEgress(), newIngress()
		returningJob := startEgress("Web", webPage)
		lostJob, lostStream := startEgress("Web", webPage), stream(encoder, "a")
		recorder.full.Store(true)
		newEgress()
		job, liveStream := startEgress("Web", webPage), stream(newIngress(), "b")
		recorder.unlisted.Store(true)
		encoder.die()
		pause(30)
		expect(hooks.count("egress_ended")+hooks.count("ingress_ended") == 0, "a job failed within 30 s")
		expect(within(30, func() bool { return hooks.count("egress_ended") > 0 && hooks.count("ingress_ended") > 0 }), "the jobs did not fail in 60 s")
		egressReaches(lostJob, "FAILED").is(`{"error":"~."}`)
		ingressState(lostStream).becomes(`{"status":"ENDPOINT_ERROR","error":"~."}`)
		recorder.finish(lostJob)
		egressReaches(lostJob, "COMPLETE").is(completed).is(`{"error":null}`)
		egressReaches(returningJob, "FAILED")
		recorder.unlisted.Store(false)
		egressReaches(returningJob, "ACTIVE").is(`{"error":null}`)
		pause(10)
		egressReaches(job, "ACTIVE")
		ingressState(liveStream)().is(`{"status":"ENDPOINT_PUBLISHING"}`)
	}

	scenarios["runbook_secret_change"] = func() { keepsCredentials("change_secret") }

	scenarios["runbook_restore"] = func() { keepsCredentials("back_up_and_restore") }
}
