package main

// Scenarios of ingresses that need a worker.

import (
	"errors"
	"fmt"

	lk "github.com/livekit/protocol/livekit"
	"github.com/livekit/protocol/rpc"
	"github.com/livekit/psrpc"
)

func init() {
	scenarios["ingress_rtmp"] = func() {
		w := newIngress()
		info := api("Ingress.CreateIngress", `{"room_name":"a","participant_identity":"obs","video":{"preset":"H264_1080P_30FPS_3_LAYERS"}}`).
			is(`{"ingress_id":"~^IN_","url":"rtmp://ingress.test/x","reusable":true,"enable_transcoding":true,"video":{"preset":"~1080P"}}`)
		id, key := info.at("ingress_id"), info.at("stream_key").String()
		expect(errors.Is(w.push("wrong"), psrpc.NotFound), "a wrong stream key must get not_found")
		check(w.push(key))
		ingressState(id).becomes(`{"status":"ENDPOINT_PUBLISHING","audio":{"average_bitrate":128000}}`)
		participant("a", "obs").becomes(`{"kind":"INGRESS","tracks":[{}]}`)

		api("Ingress.UpdateIngress", `{"ingress_id":%q,"room_name":"b"}`, id).is(`{"room_name":"b","participant_identity":"obs"}`)
		w.got("UpdateIngress").becomes(`[{}]`)
		ingressState(id).becomes(`{"status":null,"ended_at":"~."}`)
		hooks.got("ingress").settles(`[{"event":"ingress_started","ingress_info":{"ingress_id":%q}},{"event":"ingress_ended"}]`, id)

		check(w.push(key))
		participant("b", "obs").becomes(`{"tracks":[{}]}`)
		api("Ingress.DeleteIngress", `{"ingress_id":%q}`, id)
		w.got("DeleteIngress").becomes(`[{}]`)
		expect(errors.Is(w.push(key), psrpc.NotFound), "a deleted stream key must get not_found")
	}

	scenarios["ingress_url"] = func() {
		w := newIngress()
		const request = `{"input_type":"URL_INPUT","url":%q,"room_name":"r","participant_identity":"tv"}`
		try("Ingress.CreateIngress", request, "ftp://tv.test/a").is(invalid)
		id := api("Ingress.CreateIngress", request, "https://tv.test/a.m3u8").
			is(`{"stream_key":null,"reusable":null,"state":{"status":"ENDPOINT_BUFFERING"}}`).at("ingress_id")
		w.got("StartIngress")().is(`[{"info":{"ingress_id":%q,"url":"https://tv.test/a.m3u8","enable_transcoding":true}}]`, id)
		ingressState(id).becomes(`{"status":"ENDPOINT_PUBLISHING"}`)
		try("Ingress.UpdateIngress", `{"ingress_id":%q,"name":"n"}`, id).is(invalid)
		w.end(id.String())
		ingressState(id).becomes(`{"status":"ENDPOINT_COMPLETE"}`)
		hooks.got("ingress").settles(`[{"event":"ingress_started"},{"event":"ingress_ended"}]`)
	}

	scenarios["ingress_older_state"] = func() {
		w, id, started := newIngress(), api("Ingress.CreateIngress", rtmpInput).at("ingress_id"), now()
		report := func(status lk.IngressState_Status, startedAt int64) error {
			state := &lk.IngressState{Status: status, StartedAt: startedAt, UpdatedAt: now(), ResourceId: fmt.Sprint("RT_", startedAt)}
			_, err := w.io.UpdateIngressState(background, &rpc.UpdateIngressStateRequest{IngressId: id.String(), State: state})
			return err
		}
		check(report(lk.IngressState_ENDPOINT_PUBLISHING, started))
		trace("older state:", report(lk.IngressState_ENDPOINT_ERROR, started-1e9))
		ingressState(id).settles(`{"status":"ENDPOINT_PUBLISHING","started_at":"%d"}`, started)
		hooks.got("ingress").becomes(`[{"event":"ingress_started"}]`)
		check(report(lk.IngressState_ENDPOINT_ERROR, started))
		hooks.got("ingress").settles(`[{},{"event":"ingress_ended"}]`)
	}

	scenarios["ingress_whip_transcoding"] = func() {
		const request = `{"input_type":"WHIP_INPUT","enable_transcoding":%t,"room_name":"r","participant_identity":"obs"}`
		api("Ingress.CreateIngress", request, true).is(`{"url":"https://nodes.test/w"}`)
		ask("reconfigure", "ingress", parse(`{"whip_worker_url":"https://worker.test/w"}`).value)
		api("Ingress.CreateIngress", request, false).is(`{"url":"https://nodes.test/w"}`)
		info := api("Ingress.CreateIngress", request, true).is(`{"url":"https://worker.test/w","enable_transcoding":true}`)
		check(newIngress().push(info.at("stream_key").String()))
		ingressState(info.at("ingress_id")).becomes(`{"status":"ENDPOINT_PUBLISHING"}`)
		hooks.got("ingress").settles(`[{"event":"ingress_started"}]`)
	}
}
