"""Scenarios for the signal requests of a connected participant, and for its tracks and data."""

import asyncio

from livekit import rtc
from media import until

from ..clients import Peer, peer, signal
from ..run import OPTIONAL_FEATURES, TIMEOUT, scenario
from .api import ALLOWED


@scenario()
async def absent_tracks(run):
    anna, sid = await peer(run, "anna"), "TR_absent"
    await anna.ask("absent", mute={"sid": sid, "muted": True})
    await anna.ask("absent", update_audio_track={"track_sid": sid})
    await anna.ask("absent", update_video_track={"track_sid": sid, "width": 1, "height": 1})
    await anna.ask("absent", update_layers={"track_sid": sid})
    await anna.ask("absent", track_setting={"track_sids": [sid], "disabled": True})
    await anna.ask("absent", add_track={"cid": "a", "sid": sid, "type": "VIDEO"})
    await anna.ask("absent", unpublish_data_track_request={"pub_handle": 9})
    await anna.ask("absent", update_data_subscription={"updates": [{"track_sid": "DTR_absent", "subscribe": True}]})
    await anna.ask("absent", subscription_permission={"track_permissions": [{"participant_identity": "absent", "track_sids": [sid]}]})
    await anna.ask("end absent", subscription={"track_sids": [sid]})
    await anna.ask("absent", subscription={"track_sids": [sid], "subscribe": True})


@scenario()
async def pings_and_candidates(run):
    anna = await signal(run, "anna")
    await anna.send(ping=1)
    run.observe("pong", {"timestamp": await anna.next("pong")})
    await anna.send(ping_req={"timestamp": 7, "rtt": 20})
    run.observe("pong_resp", await anna.next("pong_resp"))
    for case in "new", "again":
        await anna.ask(case, trickle={"candidateInit": '{"candidate":"candidate:1 1 udp 1 127.0.0.1 9 typ host","sdpMid":"0"}'})
    await anna.ask("final", trickle={"candidateInit": '{"candidate":""}', "final": True})
    await anna.ask("not JSON", trickle={"candidateInit": "a"})


@scenario()
async def own_metadata(run):
    anna, ben = await peer(run, "anna"), await peer(run, "ben", canUpdateOwnMetadata=False)
    for case in "new", "again":
        await anna.ask(case, update_metadata={"request_id": 900, "name": "A", "metadata": "m", "attributes": {"a": "1"}})
    for field in "name", "metadata", "attributes":
        await ben.event(f"participant_{field}_changed")
    await anna.ask("without an id", update_metadata={"attributes": {"a": "", "absent": ""}})
    await ben.event("participant_attributes_changed", "removed")
    await ben.ask("forbidden", update_metadata={"request_id": 901, "name": "B"})
    run.observe("participant", await anna.info(lambda one: one.metadata and "a" not in one.attributes))


@scenario()
async def add_track(run):
    anna = await signal(run, "anna")
    layers = [{"quality": "HIGH", "width": 640, "height": 360, "bitrate": 500_000}, {"width": 320, "height": 180}]
    for case, request in {
        "microphone": {"source": "MICROPHONE", "muted": True, "disable_red": True, "encryption": "GCM"},
        "deprecated audio fields": {"source": "SCREEN_SHARE_AUDIO", "stereo": True, "disable_dtx": True},
        "audio features": {"stream": "s", "audio_features": ["TF_STEREO", "TF_PRECONNECT_BUFFER", "TF_STEREO"]},
        "no source": {"type": "VIDEO", "width": 640, "height": 360},
        "simulcast": {"type": "VIDEO", "source": "CAMERA", "layers": layers, "simulcast_codecs": [{"codec": "vp8", "cid": "simulcast"}]},
        "long name": {"source": "MICROPHONE", "name": "n" * 300},
        "data": {"type": "DATA"},
    }.items():
        await anna.ask(case, add_track={"cid": case, "name": case} | request)
    await anna.ask("repeated cid", add_track={"cid": "microphone", "source": "MICROPHONE"})
    await run.call("UpdateParticipant", "with pending tracks", identity="anna")
    ben = await signal(run, "ben", canPublishSources=["camera"])
    await ben.ask("forbidden source", add_track={"cid": "a", "source": "MICROPHONE"})
    await ben.ask("forbidden without a source", add_track={"cid": "b"})


@scenario()
async def track_sources(run):
    """Requests tracks whose kind contradicts their source, with and without `canPublishSources`."""
    sources = {"MICROPHONE": "VIDEO", "SCREEN_SHARE_AUDIO": "VIDEO", "CAMERA": "AUDIO", "SCREEN_SHARE": "AUDIO"}
    for identity, allowed in ("unrestricted", []), ("restricted", [source.lower() for source in sources]):
        client = await signal(run, identity, canPublishSources=allowed)
        for source, kind in sources.items():
            await client.send(add_track={"cid": source, "type": kind, "source": source})
            await client.barrier()
            run.observe(f"accepts {identity} {kind} as {source}", bool(client.take_all({"track_published"})))


@scenario()
async def audio_track(run):
    anna, ben = await peer(run, "anna"), await peer(run, "ben", single=False)
    sid = await anna.publish()
    await ben.event("track_subscribed")
    run.observe("track_published", await run.webhook("track_published", "anna"))
    await run.call("GetParticipant", "as JSON", identity="anna", as_json=True)
    for event, muted in ("track_muted", True), ("track_unmuted", False):
        track = anna.local.track_publications[sid].track
        track.mute() if muted else track.unmute()
        await ben.event(event)
        await anna.ask(f"repeated {event}", mute={"sid": sid, "muted": muted})
    await ben.ask("track of another participant", mute={"sid": sid, "muted": True})
    for case in "new", "again":
        await anna.ask(case, update_audio_track={"track_sid": sid, "features": ["TF_STEREO", "TF_NO_DTX", "TF_STEREO"]})
    run.observe("with features", await anna.info(lambda one: one.tracks[0].stereo))
    await anna.local.unpublish_track(sid)
    await ben.event("track_unpublished")
    run.observe("track_unpublished", await run.webhook("track_unpublished", "anna"))
    run.observe("unpublished", await anna.info(lambda one: not one.tracks))
    await ben.other_events()


@scenario(short=False)
async def active_speaker(run):
    anna, ben = await peer(run, "anna"), await peer(run, "ben")
    await anna.publish("tone")
    for one in anna, ben:
        run.observe(f"as {one.identity} sees it", await one.next("speakers_changed"), without=["level"])


@scenario(short=False)
async def shared_audio_makes_no_speaker(run):
    anna, ben, cleo = await peer(run, "anna"), await peer(run, "ben", decodes=True), await peer(run, "cleo")
    await anna.client.publish_tone(440, rtc.TrackSource.SOURCE_SCREENSHARE_AUDIO)
    await until(lambda: ben.client.hears("anna", 440), TIMEOUT, "the shared audio")
    # This later speaker serves as barrier.
    await cleo.publish("tone")
    update = await ben.next("speakers_changed", lambda update: cleo.sid in str(update))
    run.observe("anna was a speaker", anna.sid in str([update, ben.take_all({"speakers_changed"})]))


@scenario(short=False)
async def muted_encrypted_track(run):
    async def encrypting(identity):
        options = rtc.E2EEOptions(rtc.KeyProviderOptions(shared_key=b"key"))
        return await Peer(run).start(run.token(identity), decodes=True, encryption=options)

    anna = await encrypting("anna")
    track = anna.local.track_publications[await anna.publish("tone")].track
    track.mute()
    await anna.info(lambda one: one.tracks[0].muted)
    ben = await encrypting("ben")
    await ben.event("track_subscribed")
    # The servers send packets of their own during the first second of a muted subscription.
    await asyncio.sleep(1.5)
    track.unmute()
    await until(lambda: ben.client.hears("anna", 440), TIMEOUT, "the tone after the unmute")
    states = {rtc.EncryptionState.Name(arguments[1]) for name, arguments in ben.events if name == "e2ee_state_changed"}
    run.observe("errors", sorted(states - {"NEW", "OK"}))


@scenario(short=False)
async def rotated_video(run):
    anna, ben = await peer(run, "anna"), await peer(run, "ben", decodes=True)
    await anna.client.publish_counter(fps=5, rotation=rtc.VideoRotation.VIDEO_ROTATION_90)
    run.observe("coded size", await until(lambda: ben.client.sizes.get("anna"), TIMEOUT, "a video frame"))


@scenario(short=False)
async def stream_state(run):
    anna = await peer(run, "anna")
    await anna.publish()
    await anna.publish("video")
    for case, single in ("two connections", False), ("one connection", True):
        viewer = await peer(run, case, single=single, decodes=True)
        await until(lambda: viewer.client.sees_motion("anna"), TIMEOUT, "video frames")
        await viewer.barrier()
        run.observe(f"updates with {case}", viewer.take_all({"stream_state_update"}))


@scenario(short=False)
async def video_track(run):
    anna, ben = await peer(run, "anna"), await peer(run, "ben", decodes=True)
    sid = await anna.publish("video")
    await ben.event("track_subscribed")
    await until(lambda: ben.client.sees_motion("anna", 2), TIMEOUT, "video frames")
    run.observe("published", await anna.info())
    run.observe("track_published", await run.webhook("track_published", "anna"))
    for case in "new", "again":
        await ben.ask(case, track_setting={"track_sids": [sid, sid], "width": 160, "height": 90, "fps": 5})
        await anna.ask(case, update_video_track={"track_sid": sid, "width": 180, "height": 320})
    run.observe("rotated", await anna.info(lambda one: one.tracks[0].width == 180))
    await anna.ask("present", update_layers={"track_sid": sid, "layers": [{"quality": "HIGH", "width": 180, "height": 320}]})


@scenario(short=False)
async def dynacast(run):
    anna, ben = await peer(run, "anna"), await peer(run, "ben")
    sid = await anna.publish("video")
    await ben.event("track_subscribed")

    async def set_disabled(disabled):
        anna.take_all({"subscribed_quality_update"})
        await ben.send(track_setting={"track_sids": [sid], "disabled": disabled, "quality": "HIGH"})
        return await anna.next("subscribed_quality_update", lambda one: one.subscribed_codecs[0].qualities[0].enabled != disabled)

    run.observe("paused", await set_disabled(True))
    run.observe("resumed", await set_disabled(False))
    # LiveKit reports the quality every 5 s, and each pause of a track takes 5 s.
    await set_disabled(True)
    run.observe("has connection quality", bool(anna.take_all({"connection_quality"})))


@scenario()
async def subscription_permission(run):
    anna, ben = await peer(run, "anna"), await peer(run, "ben")
    await anna.ask("none", subscription_permission={})
    sid = await anna.publish()
    run.observe("forbidden at the publication", await ben.next("subscription_permission_update"))
    cleo = await peer(run, "cleo")
    run.observe("forbidden at the join", await cleo.next("subscription_permission_update"))
    for case in "one", "one again":
        await anna.ask(case, subscription_permission={"track_permissions": [{"participant_identity": "ben", "track_sids": [sid]}]})
    run.observe("allowed", await ben.next("subscription_permission_update"))
    await ben.event("track_subscribed")
    await anna.ask("by sid", subscription_permission={"track_permissions": [{"participant_sid": cleo.sid, "all_tracks": True}]})
    run.observe("revoked", await ben.next("subscription_permission_update"))
    await cleo.event("track_subscribed")


@scenario()
async def subscription(run):
    anna = await peer(run, "anna")
    sid = await anna.publish()
    hidden = await peer(run, "hidden", hidden=True)
    await hidden.event("track_subscribed")
    await anna.other_events("with a hidden subscriber")
    ben = await peer(run, "ben", auto_subscribe=False)
    publication = ben.room.remote_participants["anna"].track_publications[sid]
    for event, subscribe in ("track_subscribed", True), ("track_unsubscribed", False):
        publication.set_subscribed(subscribe)
        await ben.event(event)
        await ben.ask(f"repeated {event}", subscription={"track_sids": [sid, sid], "subscribe": subscribe})
    run.observe("first subscriber", await anna.next("track_subscribed"))


@scenario(short=False)
async def revoked_permissions(run):
    anna, ben = await peer(run, "anna"), await peer(run, "ben", canSubscribe=False)
    await anna.publish()
    await ben.event("track_published")
    await run.api("UpdateParticipant", identity="ben", permission=ALLOWED)
    await ben.event("track_subscribed")
    await run.call("UpdateParticipant", "may not publish", identity="anna", permission={"can_subscribe": True})
    run.observe("request to the publisher", await anna.next("track_unpublished"))
    await ben.event("track_unpublished")
    run.observe("track_unpublished", await run.webhook("track_unpublished", "anna"))
    await anna.ask("forbidden", add_track={"cid": "a"})
    cleo = await signal(run, "cleo", canPublishData=False)
    await cleo.ask("forbidden", publish_data_track_request={"pub_handle": 1, "name": "a"})


@scenario(short=False)
async def data_messages(run):
    anna, ben = await peer(run, "anna", {"name": "Anna"}), await peer(run, "ben", {"name": "Ben"})
    await anna.event("participant_active")
    for case, identities in {"all": [], "one": ["ben"], "twice": ["ben", "ben"], "absent": ["absent"], "self": ["anna"], "end": []}.items():
        await anna.local.publish_data(case, destination_identities=identities, topic="t")
    run.observe("ben receives", await ben.data_until("end"))
    await ben.local.publish_data("end")
    run.observe("anna receives", await anna.data_until("end"))
    await anna.local.publish_dtmf(code=1, digit="1")
    await ben.event("sip_dtmf_received")
    streams = asyncio.Queue()
    ben.room.register_text_stream_handler("t", lambda *arguments: streams.put_nowait(arguments))
    await anna.local.send_text("a" * 40_000, topic="t", attributes={"a": "1"})
    reader, sender = await streams.get()
    run.observe("text stream", [sender, reader.info.attributes, len(await reader.read_all())])
    ben.local.register_rpc_method("caller", lambda call: call.caller_identity)
    run.observe("rpc", await anna.local.perform_rpc(destination_identity="ben", method="caller", payload=""))
    segment = rtc.TranscriptionSegment("id", "text", 0, 0, "en", True)
    for sender in anna, await peer(run, "agent", {"kind": "agent"}):
        await sender.local.publish_transcription(rtc.Transcription("anna", "", [segment]))
        await sender.local.publish_data("end")
        await ben.data_until("end")
        run.observe(f"transcriptions after that of {sender.identity}", [one for name, one in ben.events if name == "transcription_received"])


@scenario(short=False)
async def data_tracks(run):
    anna, ben = await peer(run, "anna"), await peer(run, "ben")
    track = await anna.local.publish_data_track(name="a")
    await ben.event("data_track_published")
    run.observe("published", await anna.info(lambda one: one.data_tracks and one.is_publisher))
    for case in "new", "again":
        await ben.ask(case, update_data_subscription={"updates": [{"track_sid": track.info.sid, "subscribe": True}]})
    handles = await ben.next("data_track_subscriber_handles", lambda one: one.sub_handles)
    run.observe("handles", list(handles.sub_handles.values()))
    await track.unpublish()
    await ben.event("data_track_unpublished")
    cleo = await signal(run, "cleo")
    for case, (handle, name) in {
        "new": (1, "a"),
        "again": (1, "a"),
        "repeated name": (2, "a"),
        "no handle": (0, "b"),
        "large handle": (65_536, "b"),
        "no name": (3, ""),
    }.items():
        await cleo.ask(case, publish_data_track_request={"pub_handle": handle, "name": name})
    for case in "present", "again":
        await cleo.ask(case, unpublish_data_track_request={"pub_handle": 1})


async def store_and_get_blobs(run):
    await run.api("CreateRoom", name=run.room)
    anna, ben, key = await peer(run, "anna"), await peer(run, "ben"), {"generic": "a"}
    for case, blob in {
        "new": {"key": key, "contents": b"1"},
        "again": {"key": key, "contents": b"2"},
        "no key": {"contents": b"1"},
        "empty": {"key": key},
    }.items():
        await anna.ask(case, store_data_blob_request={"request_id": 900, "blob": blob})
    blob = {"key": key, "contents": b"1"}
    for identity, grants in {"hidden": {"hidden": True}, "restricted": {"canUpdateOwnMetadata": False}}.items():
        await (await peer(run, identity, **grants)).ask(identity, store_data_blob_request={"request_id": 900, "blob": blob})
    await ben.barrier()
    for case, (identity, key) in {
        "present": ("anna", key),
        "hidden participant": ("hidden", key),
        "absent key": ("anna", {"generic": "b"}),
        "absent participant": ("absent", key),
        "no key": ("anna", None),
    }.items():
        await ben.ask(case, wait=True, get_data_blob_request={"request_id": 901, "participant_identity": identity, "key": key})


@scenario(short=False, settings=OPTIONAL_FEATURES)
async def data_blobs(run):
    await store_and_get_blobs(run)


@scenario(short=False)
async def disabled_data_blobs(run):
    await store_and_get_blobs(run)
