package main

// Scenarios of the Egress API and of automatic egress.

import (
	"fmt"
	"strings"
	"sync"
	"time"

	"github.com/livekit/protocol/egress"
)

func init() {
	scenarios["egress_life"] = func() {
		w, room := newEgress(), createRoom("r").at("sid")
		id := api("Egress.StartRoomCompositeEgress", `{"room_name":"r",%s,"webhooks":[{"url":"http://%s/","signing_key":%q}]}`, toS3, setup.ExtraWebhook, apiKey).
			is(`{"egress_id":"~^EG_","room_id":%q,"room_name":"r","status":null,"room_composite":{%s}}`, room, redacted).at("egress_id")
		w.got("StartEgress")().is(`[{"egress_id":%q,"room_id":%q,"room_composite":{%s}}]`, id, room, toS3)
		egressReaches(id, "ACTIVE")
		pause(0.5)
		last := stopEgress(id).is(`{"file_results":[{"size":"5000000000"}],"ended_at":"~^\\d{19}$","room_composite":{%s}}`, redacted)
		for _, receiver := range []*journal{&hooks, &extraHooks} {
			events := receiver.got("egress").settles(`[{"event":"egress_started","egress_info":{"status":null}},
				{"event":"egress_updated","egress_info":{"status":"EGRESS_ACTIVE"}},
				{"event":"egress_updated","egress_info":{"status":"EGRESS_ENDING"}}, {"event":"egress_ended","egress_info":%s}]`, last)
			expect(!strings.Contains(events.String(), marker), "a webhook holds a credential")
		}
	}

	scenarios["egress_request_types"] = func() {
		w, track := newEgress(), user("r", "ann").publish("mic")
		hooks.got("track_published").becomes(`[{}]`)
		for i, c := range [][3]string{
			{"RoomComposite", "room_composite", `{"room_name":"r","layout":"grid","preset":"H264_1080P_30","segment_outputs":[{"playlist_name":"a.m3u8"}]}`},
			{"Web", "web", webPage},
			{"Participant", "participant", `{"room_name":"r","identity":"ann","advanced":{"width":640,"height":360,"key_frame_interval":1.5},` + toRTMP + `}`},
			{"TrackComposite", "track_composite", `{"room_name":"r","audio_track_id":"` + track + `",` + toRTMP + `}`},
			{"Track", "track", `{"room_name":"r","track_id":"` + track + `","file":{"aliOSS":{"secret":"hushhush-oss","bucket":"b"}}}`},
			{"", "egress", `{"room_name":"r","template":{"layout":"grid"},"outputs":[{"file":{"filepath":"a.mp4"}}],"storage":{"gcp":{"credentials":"hushhush-gcp"}}}`},
		} {
			startEgress(c[0], "%s", c[2])
			w.got("StartEgress")().at(fmt.Sprint(i, ".", c[1])).is("%s", c[2])
		}
		expect(!strings.Contains(api("Egress.ListEgress", `{}`).String(), marker), "the list holds a credential")
	}

	scenarios["egress_errors"] = func() {
		newEgress()
		try("Egress.StartRoomCompositeEgress", `{"room_name":"none",%s}`, toS3).is(notFound)
		try("Egress.StartWebEgress", `{%s}`, toS3).is(invalid)
		api("Egress.ListEgress", `{}`).is(`{"items":[]}`)
		try("Egress.ListEgress", `{"egress_id":"EG_none"}`).is(notFound)
		try("Egress.StopEgress", `{"egress_id":"EG_none"}`).is(notFound)
		ended := stopEgress(startEgress("Web", webPage)).at("egress_id")
		try("Egress.StopEgress", `{"egress_id":%q}`, ended).is(`{"http":412,"code":"failed_precondition","msg":"~EGRESS_COMPLETE"}`)
	}

	// A busy worker with spare CPU wins against an idle one. A full one does not bid.
	scenarios["egress_affinity"] = func() {
		busy := newEgress(0)
		startEgress("Web", webPage)
		idle := newEgress(1)
		for range 4 {
			startEgress("Web", webPage)
		}
		busy.full.Store(true)
		startEgress("Web", webPage)
		expect(busy.count("Start") == 5 && idle.count("Start") == 1, "jobs: %d and %d, expected 5 and 1", busy.count("Start"), idle.count("Start"))
	}

	scenarios["egress_outlives_room"] = func() {
		newEgress()
		createRoom("a")
		createRoom("b")
		a, b := startEgress("RoomComposite", `{"room_name":"a",%s}`, toS3), startEgress("RoomComposite", `{"room_name":"b",%s}`, toS3)
		api("RoomService.DeleteRoom", `{"room":"a"}`)
		egressReaches(a, "COMPLETE")
		hooks.got("egress_ended").settles(`[{"egress_info":{"room_name":"a","file_results":[{}]}}]`)
		api("Egress.ListEgress", `{}`).is(`{"items":[{},{}]}`)
		api("Egress.ListEgress", `{"room_name":"a"}`).is(`{"items":[{"egress_id":%q}]}`, a)
		api("Egress.ListEgress", `{"active":true}`).is(`{"items":[{"egress_id":%q}]}`, b)
		api("Egress.ListEgress", `{"room_name":"a","active":true}`).is(`{"items":[]}`)
	}

	scenarios["egress_layout_and_stream"] = func() {
		w := newEgress()
		createRoom("r")
		id := startEgress("RoomComposite", `{"room_name":"r",%s}`, toRTMP)
		api("Egress.UpdateLayout", `{"egress_id":%q,"layout":"speaker"}`, id).is(`{"egress_id":%q}`, id)
		participant("r", id).becomes(`{"metadata":%q}`, `{"layout":"speaker"}`)
		const added = `"add_output_urls":["rtmp://other.test/live/hushhush-two"]`
		api("Egress.UpdateStream", `{"egress_id":%q,%s}`, id, added).is(`{"stream_results":[{"url":"~other.test"}]}`)
		w.got("UpdateStream")().is(`[{%s}]`, added)
		hooks.got("egress_updated").becomes(`[{},{"egress_info":{"stream_results":[{}]}}]`)
	}

	scenarios["egress_automatic_room"] = func() {
		w := newEgress()
		for range 2 {
			api("RoomService.CreateRoom", `{"name":"a","egress":{"room":{"layout":"grid",%s}}}`, toS3)
		}
		user("a", "ann")
		w.got("StartEgress").becomes(`[{"room_id":"~^RM_","room_composite":{"room_name":"a",%s}}]`, toS3)
		for _, identity := range []string{"ann", "bob"} {
			must(joinWithConfig("b", identity, `{"egress":{"room":{"room_name":"other","file_outputs":[{"filepath":"b.mp4"}]}}}`))
		}
		w.got("StartEgress").settles(`[{},{"room_composite":{"room_name":"b"}}]`)
	}

	scenarios["egress_automatic_no_worker"] = func() {
		start := time.Now()
		must(joinWithConfig("r", "ann", `{"egress":{"room":{"layout":"grid","file_outputs":[{"filepath":"a.mp4"}]}}}`))
		expect(time.Since(start) < 3*time.Second, "the join took %v", time.Since(start))
		hooks.got("egress_ended").settles(`[{"egress_info":{"room_name":"r","status":"EGRESS_FAILED","error":"~."}}]`)
	}

	// These requests name no storage, and the nodes have none. So the worker's own applies.
	scenarios["egress_automatic_tracks"] = func() {
		w := newEgress()
		api("RoomService.CreateRoom", `{"name":"a","egress":{"tracks":{"filepath":"calls/{room_name}.ogg"}}}`)
		track := user("a", "ann").publish("mic")
		w.got("StartEgress").becomes(`[{"track":{"room_name":"a","track_id":%q,"file":{"filepath":"calls/{room_name}-{track_id}.ogg"}}}]`, track)
		api("RoomService.CreateRoom", `{"name":"b","egress":{"participant":{"preset":"H264_1080P_30","file_outputs":[{"filepath":"p/"}]}}}`)
		user("b", "listener")
		bob := user("b", "bob")
		bob.publish("one")
		bob.publish("two")
		w.got("StartEgress").settles(`[{},{"participant":{"room_name":"b","identity":"bob","preset":"H264_1080P_30","file_outputs":[{"filepath":"p/"}]}}]`)
	}

	scenarios["egress_worker_dies"] = func() {
		w := newEgress()
		lost := startEgress("Web", webPage)
		w.die()
		newEgress()
		living := startEgress("Web", webPage)
		expect(within(60, func() bool { return hooks.count("egress_ended") > 0 }), "the job of a dead worker did not end in 60 s")
		egressReaches(lost, "FAILED").is(`{"error":"~."}`)
		try("Egress.StopEgress", `{"egress_id":%q}`, lost).is(`{"code":"~deadline_exceeded|failed_precondition"}`)
		stopEgress(living)
	}

	scenarios["recorder_in_room"] = func() {
		api("RoomService.CreateRoom", `{"name":"r","max_participants":1,"departure_timeout":2}`)
		recorder := func(id string) *client { return must(join(must(egress.BuildEgressToken(id, apiKey, apiSecret, "r")))) }
		first, rooms := recorder("EG_1"), poll("RoomService.ListRooms", `{}`)
		ann := user("r", "ann")
		toDoc(ann.joined).is(`{"other_participants":[],"room":{"active_recording":true}}`)
		rooms.becomes(`{"rooms":[{"num_participants":1,"active_recording":true}]}`)
		api("RoomService.ListParticipants", `{"room":"r"}`).is(`{"participants":[{},{}]}`)
		hooks.got("participant_joined").becomes(`[{"participant":{"identity":"EG_1","kind":"EGRESS"}},{}]`)
		first.leave()
		rooms.becomes(`{"rooms":[{"active_recording":null}]}`)
		recorder("EG_2")
		ann.leave()
		hooks.got("room_finished").becomes(`[{}]`)
	}

	scenarios["egress_worker_full"] = func() {
		w := newEgress()
		w.full.Store(true)
		for n := range 3 {
			start := time.Now()
			on(n).try("Egress.StartWebEgress", webPage).is(`{"code":"unavailable","msg":"~no .* worker has bid"}`)
			expect(time.Since(start) < 3*time.Second, "the refusal took %v", time.Since(start))
		}
		api("Egress.ListEgress", `{}`).is(`{"items":[]}`)
		w.full.Store(false)
		startEgress("Web", webPage)
	}

	scenarios["egress_repeated_start"] = func() {
		on(0).withID("first").try("Egress.StartWebEgress", webPage).is(`{"code":"unavailable"}`)
		first := newEgress(0)
		id := on(0).withID("first").api("Egress.StartWebEgress", webPage).at("egress_id")
		// A worker refuses an id that it already runs, so only a second worker can reveal a second start.
		first.full.Store(true)
		second := newEgress(1)
		on(1).withID("first").api("Egress.StartWebEgress", webPage).is(`{"egress_id":%q}`, id)
		egressReaches(id, "ACTIVE")
		stopEgress(id)
		on(2).withID("first").api("Egress.StartWebEgress", webPage).is(`{"egress_id":%q}`, id)
		second.got("StartEgress").settles(`[]`)
		hooks.got("egress_started")().is(`[{}]`)
		api("Egress.ListEgress", `{}`).is(`{"items":[{}]}`)
	}

	scenarios["egress_concurrent_repeats"] = func() {
		a, b := newEgress(0), newEgress(1)
		var calls sync.WaitGroup
		var results [3]doc
		for n := range results {
			calls.Go(func() { results[n] = on(n).withID("same").retry("Egress.StartWebEgress", webPage) })
		}
		calls.Wait()
		id := poll("Egress.ListEgress", `{}`).settles(`{"items":[{}]}`).at("items.0.egress_id")
		expect(a.count("Start") == 0 || b.count("Start") == 0, "both workers got the job")
		for _, result := range results {
			result.is(`{"egress_id":%q}`, id)
		}
	}
}
