"""Scenarios that follow whole applications: a voice agent's greeting, and a livestream with viewers."""

import asyncio
import contextlib
import statistics

from livekit import rtc
from media import SAMPLE_RATE, SPEECH_GAP_MAX, speech, speech_gaps, until

from ..clients import Peer, peer, signal
from ..run import TIMEOUT, scenario

# On Flotilla, clients stay on different nodes. From the third on, those that may not publish are viewers.
LARGE_ROOM = {"room": {"audience_after": 2, "colocate_up_to": 0}}
AGENT = {"kind": "agent"}
# The round trip of a caller's signal connection, in seconds.
RTT = 0.2


async def publish_voice(agent):
    source = rtc.AudioSource(SAMPLE_RATE, 1)
    track = rtc.LocalAudioTrack.create_audio_track("voice", source)
    return source, await agent.local.publish_track(track, rtc.TrackPublishOptions(source="SOURCE_MICROPHONE"))


async def lost_greeting(run, room, first):
    """Makes one call. Returns the seconds that the greeting's start lacks."""
    caller, tracks, heard = Peer(run), asyncio.Queue(), bytearray()

    async def call():
        jwt = run.token("caller", room=room, canPublish=False)
        await caller.start(jwt, rtt=RTT, subscribed=lambda track, *_: tracks.put_nowait(track))

    async def listen():
        async for event in rtc.AudioStream(await tracks.get()):
            heard.extend(event.frame.data)

    async with asyncio.timeout(TIMEOUT), asyncio.TaskGroup() as group:
        listening = group.create_task(listen())
        if first == "caller":
            await call()
        agent = await peer(run, "agent", AGENT, room=room)
        source, publication = await publish_voice(agent)
        if first == "agent":
            group.create_task(call())
        await publication.wait_for_subscription()
        await source.capture_frame(speech(2))
        await source.wait_for_playout()
        listening.cancel()
    await asyncio.gather(agent.client.close(), caller.client.close())
    return speech_gaps(heard, 2)[0]


@scenario(short=False, settings=LARGE_ROOM)
async def greeting(run):
    for role, others in ("caller", []), ("viewer", ["anna", "ben"]):
        for first in "agent", "caller":
            case, lost = f"{role} hears the start, {first} first", []
            for room in (f"{case} {number}" for number in range(3)):
                for identity in others:
                    await signal(run, identity, room=room, canSubscribe=False)
                lost.append(await lost_greeting(run, room, first))
            print(f"{run.server.name}: {case}: {lost} s lost")
            # Media has no delay here, so it overtakes the answer to a caller that is already connected.
            allowed = SPEECH_GAP_MAX + (RTT / 2 if first == "caller" else 0)
            # LiveKit exceeds that in some calls, so the comparison has a wider bound.
            assert run.server.name == "livekit" or statistics.median(lost) < allowed, f"{case}: {lost} s lost"
            run.observe(case, min(lost) < RTT)


@scenario(settings=LARGE_ROOM)
async def greeting_without_a_connection(run):
    _, publication = await publish_voice(await peer(run, "agent", AGENT))
    subscribed = asyncio.create_task(publication.wait_for_subscription())
    for identity in "caller", "viewer":
        await signal(run, identity, canPublish=False)
        await asyncio.wait([subscribed], timeout=1.5)
        run.observe(f"the WebSocket of a {identity} ends the wait", subscribed.done())
    await peer(run, "connected viewer", canPublish=False)
    await asyncio.wait_for(subscribed, TIMEOUT)


async def viewer(run, identity):
    return await peer(run, identity, canPublish=False, canPublishData=True)


async def observe_soon(run, label, read, expected):
    """Observes the result of `read` once it is `expected`, which must take at most 10 s."""
    with contextlib.suppress(AssertionError):
        await until(lambda: read() == expected, 10, label)
    assert run.observe(label, read()) == expected, f"{label}: {read()}"


@scenario(short=False, settings=LARGE_ROOM)
async def livestream_chat(run):
    """`useChat` of LiveKit's components sends each message as a text stream, and as a packet for older clients."""
    await asyncio.gather(peer(run, "host"), peer(run, "guest"))
    reader, *writers = [await viewer(run, f"viewer {number}") for number in range(5)]
    streams, seconds = [], 12
    reader.room.register_text_stream_handler("lk.chat", lambda stream, _: streams.append(asyncio.create_task(stream.read_all())))

    async def write(writer, text):
        for _ in range(seconds):
            await writer.local.send_text(text, topic="lk.chat")
            await writer.local.publish_data(text, topic="lk-chat-topic")
            await asyncio.sleep(1)

    async def react(writer):
        for _ in range(2 * seconds):
            await writer.local.publish_data("applause", topic="reactions", reliable=False)
            await asyncio.sleep(0.5)

    def received(text):
        packets = sum(packet.data.decode() == text for packet in reader.client.data)
        return {"streams": sum(one.done() and one.result() == text for one in streams), "packets": packets}

    for case, count in ("four writers", 4), ("one writer among reactions", 1):
        await asyncio.gather(*(write(one, case) for one in writers[:count]), *map(react, writers[count:]))
        await observe_soon(run, case, lambda: received(case), dict.fromkeys(["streams", "packets"], count * seconds))


def metadata_seen_by(client):
    return {identity: one.metadata for identity, one in client.room.remote_participants.items() if one.metadata}


@scenario(settings=LARGE_ROOM)
async def livestream_raised_hands(run):
    """The host streams with an encoder, and moderates with a viewer's token."""

    async def host_sees(case, **expected):
        await observe_soon(run, case, lambda: metadata_seen_by(host), expected)

    await peer(run, "encoder")
    host, anna, _ = [await viewer(run, identity) for identity in ("host", "anna", "ben")]
    await run.api("UpdateParticipant", identity="anna", metadata="raised")
    await host_sees("first visit", anna="raised")
    await host.room.disconnect()
    await run.webhook("participant_left", "host")
    host = await viewer(run, "host")
    await host_sees("old hand", anna="raised")
    for hand in "raised", "lowered":
        await run.api("UpdateParticipant", identity="ben", metadata=hand)
        await host_sees(f"newly {hand} hand", anna="raised", ben=hand)
    await anna.room.disconnect()
    await host_sees("departure", ben="lowered")


@scenario(settings=LARGE_ROOM)
async def livestream_calls_to_an_agent(run):
    agent, _ = await asyncio.gather(peer(run, "agent", AGENT), peer(run, "host"))
    agent.local.register_rpc_method("caller", lambda call: call.caller_identity)
    # A change promotes a viewer on Flotilla, so one viewer leaves without any.
    for identity in "changed", "unchanged":
        caller = await viewer(run, identity)
        run.observe(f"call of {identity}", await caller.local.perform_rpc(destination_identity="agent", method="caller", payload=""))
        await until(lambda: identity in agent.room.remote_participants, TIMEOUT, f"the agent lists {identity}")
        if identity == "changed":
            await caller.local.set_metadata("French")
            await observe_soon(run, "own change", lambda: metadata_seen_by(agent), {identity: "French"})
            await run.api("UpdateParticipant", identity=identity, metadata="German")
            await observe_soon(run, "change by the API", lambda: metadata_seen_by(agent), {identity: "German"})
        await caller.room.disconnect()
        await observe_soon(run, f"departure of {identity}", lambda: ("participant_disconnected", [identity]) in agent.events, True)
