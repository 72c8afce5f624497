"""The agent, or a caller, on the Python SDK. phones.py starts this program, and documents its input and output."""

import asyncio
import itertools
import json
import os
import sys
import time

import numpy
from livekit import rtc
from media import draw_counter, without_sdk_logs

WIDTH, HEIGHT = 96, 64
SAMPLE_RATE = 16_000
LOUD = 500


class Party:
    """The shared behaviour. A subclass names the streams that it sends and receives."""

    def __init__(self, name):
        self.name = name
        self.room = rtc.Room()
        self.tasks = set()

    def spawn(self, work):
        task = asyncio.create_task(work)
        self.tasks.add(task)
        task.add_done_callback(self.tasks.discard)

    def report(self, remote, stream, value=""):
        caller = self.name if remote.identity == "agent" else remote.identity
        line = {"kind": "observation", "at": time.time() * 1000, "caller": caller, "stream": stream, "value": value}
        print(json.dumps(line), flush=True)

    async def join(self, url, token):
        self.room.on("track_subscribed", lambda *arguments: self.spawn(self.play(*arguments)))
        self.room.on("data_received", self.receive)
        # This unused port replaces the public STUN servers.
        config = rtc.RtcConfiguration(ice_servers=[rtc.IceServer(urls=["stun:127.0.0.1:9"])])
        await self.room.connect(url, token, rtc.RoomOptions(auto_subscribe=self.auto_subscribe, rtc_config=config))
        self.spawn(self.send_audio())
        self.spawn(self.send_messages())

    def receive(self, packet):
        if packet.participant:
            self.report(packet.participant, self.received_data, packet.data.decode())

    async def play(self, track, publication, sender):
        if track.kind == rtc.TrackKind.KIND_VIDEO:
            async for _ in rtc.VideoStream(track):
                self.report(sender, publication.name)
        else:
            async for event in rtc.AudioStream(track, sample_rate=8000, frame_size_ms=200):
                if numpy.frombuffer(event.frame.data, numpy.int16).max() > LOUD:
                    self.report(sender, publication.name)

    async def send_audio(self):
        source = rtc.AudioSource(SAMPLE_RATE, 1)
        options = rtc.TrackPublishOptions(source=rtc.TrackSource.SOURCE_MICROPHONE, dtx=False, red=False)
        await self.room.local_participant.publish_track(rtc.LocalAudioTrack.create_audio_track(self.sent_audio, source), options)
        # The volume varies, because a decoder continues a steady tone as background noise.
        phase = 2 * numpy.pi * numpy.arange(SAMPLE_RATE // 5) / SAMPLE_RATE
        tone = (12_000 * numpy.sin(500 * phase) * numpy.sin(10 * phase) ** 2).astype(numpy.int16)
        while True:
            await source.capture_frame(rtc.AudioFrame(tone.tobytes(), SAMPLE_RATE, 1, len(tone)))

    async def send_messages(self):
        for count in itertools.count(1):
            sending = self.room.local_participant.publish_data(str(count), destination_identities=self.destinations)
            await asyncio.gather(sending, asyncio.sleep(0.4), return_exceptions=True)


class CalledAgent(Party):
    auto_subscribe = True
    destinations = []
    sent_audio = "audio_down"
    received_data = "data_up"

    async def join(self, url, token):
        self.room.on("participant_attributes_changed", lambda _, caller: self.report(caller, "attributes"))
        self.room.on("participant_disconnected", lambda caller: self.report(caller, "event", "left"))
        await super().join(url, token)
        self.spawn(self.send_video("video_down"))
        self.spawn(self.send_requests())

    async def send_video(self, name):
        source = rtc.VideoSource(WIDTH, HEIGHT)
        options = rtc.TrackPublishOptions(source=rtc.TrackSource.SOURCE_CAMERA, simulcast=False)
        await self.room.local_participant.publish_track(rtc.LocalVideoTrack.create_video_track(name, source), options)
        for count in itertools.count():
            source.capture_frame(draw_counter(count, WIDTH, HEIGHT))
            await asyncio.sleep(0.2)

    async def send_requests(self):
        while True:
            for caller in self.room.remote_participants.values():
                # A caller sets attributes once it can answer.
                if caller.attributes:
                    self.spawn(self.request(caller))
            await asyncio.sleep(1)

    async def request(self, caller):
        try:
            await self.room.local_participant.perform_rpc(destination_identity=caller.identity, method="echo", payload="")
            self.report(caller, "rpc")
        except rtc.RpcError:
            self.report(caller, "rpc_errors")


class Caller(Party):
    auto_subscribe = False
    destinations = ["agent"]
    sent_audio = "audio_up"
    received_data = "data_down"

    async def join(self, url, token):
        await super().join(url, token)
        self.room.local_participant.register_rpc_method("echo", lambda _: "ok")
        self.room.on("reconnected", self.subscribe)
        self.subscribe()
        self.spawn(self.send_attributes())

    def subscribe(self):
        for publication in self.room.remote_participants["agent"].track_publications.values():
            if not publication.track:
                publication.set_subscribed(True)

    async def send_attributes(self):
        for count in itertools.count(1):
            self.spawn(self.room.local_participant.set_attributes({"count": str(count)}))
            await asyncio.sleep(0.5)


async def main():
    print(json.dumps({"kind": "event", "name": "ready", "at": 0}), flush=True)
    while line := await asyncio.to_thread(sys.stdin.readline):
        command = json.loads(line)
        if command["do"] == "join":
            party_class = CalledAgent if command["name"] == "agent" else Caller
            party = party_class(command["name"])
            await party.join(command["url"], command["token"])
        elif command["do"] == "publish":
            party.spawn(party.send_video(command["name"]))
        else:
            break
    # An orderly disconnect could wait for a frozen node.
    os._exit(0)


if __name__ == "__main__":
    with without_sdk_logs():
        asyncio.run(main())
