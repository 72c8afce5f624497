"""WHIP and WHEP clients for tests: real encoders, and plain HTTP requests with written offers."""

import asyncio
import contextlib
import dataclasses
import pathlib
import subprocess
import sys

import aiohttp
from backend import server_api
from driver import JS, PYTHON
from livekit import api
from media import until

SDP, FRAGMENT = "application/sdp", "application/trickle-ice-sdpfrag"
ENCODER = [pathlib.Path(sys.prefix) / "agents" / "bin" / "python", PYTHON / "encoder.py"]
HERTZ = 440
TIMEOUT = 15
# With these settings, a player may start from a key frame that is older than its token.
INSTANT_PICTURE = {"ingress": {"whip_instant_picture": True}}

OPUS = ["m=audio 9 UDP/TLS/RTP/SAVPF 111", "a=rtpmap:111 opus/48000/2"]
H264 = [
    "m=video 9 UDP/TLS/RTP/SAVPF 106",
    "a=rtpmap:106 H264/90000",
    "a=fmtp:106 packetization-mode=1;profile-level-id=42e01f",
]
VP8 = ["m=video 9 UDP/TLS/RTP/SAVPF 96", "a=rtpmap:96 VP8/90000"]
TRICKLE = (
    "a=ice-ufrag:test\r\nm=audio 9 UDP/TLS/RTP/SAVPF 111\r\na=mid:0\r\n"
    "a=candidate:1 1 udp 2122260223 127.0.0.1 9 typ host\r\n"
)
RESTART = "a=ice-ufrag:next\r\na=ice-pwd:anotherpasswordof24chars\r\n"


def offer(*sections, direction="sendonly", setup="actpass", mids=("0", "1")):
    """Returns an offer of a client that never connects. Each section is its `m=` line and its codec's lines."""
    sections = sections or (OPUS, H264)
    lines = ["v=0", "o=- 1 2 IN IP4 127.0.0.1", "s=-", "t=0 0", f"a=group:BUNDLE {' '.join(mids[: len(sections)])}"]
    for ssrc, (mid, (media, *codec)) in enumerate(zip(mids, sections), 1000):
        lines += [media, "c=IN IP4 0.0.0.0", "a=ice-ufrag:test", "a=ice-pwd:apasswordof24characters0"]
        lines += [f"a=fingerprint:sha-256 {':'.join(32 * ['AB'])}", f"a=setup:{setup}", f"a=mid:{mid}"]
        lines += [f"a={direction}", "a=rtcp-mux", *codec]
        lines += [f"a=ssrc:{ssrc} cname:test"] if direction == "sendonly" else []
    return "".join(f"{line}\r\n" for line in lines)


@dataclasses.dataclass
class Response:
    status: int
    headers: dict
    text: str


async def send(method, url, bearer=None, body=None, content_type=None, **headers):
    """Sends one request. The names in `headers` have `_` for `-`."""
    headers = {name.replace("_", "-"): value for name, value in headers.items()}
    if bearer:
        headers["Authorization"] = f"Bearer {bearer}"
    if body is not None:
        headers["Content-Type"] = content_type or (FRAGMENT if method == "PATCH" else SDP)
    timeout = aiohttp.ClientTimeout(TIMEOUT)
    async with aiohttp.request(method, url, data=body, headers=headers, timeout=timeout) as response:
        return Response(response.status, response.headers, await response.text())


async def create(url, bearer, sdp=None):
    """Starts a session that must be accepted."""
    response = await send("POST", url, bearer, sdp or offer())
    assert response.status == 201, response.text
    return response


async def participants(url, room):
    """Returns the participants of a room by identity."""
    async with server_api(url) as server:
        listed = await server.room.list_participants(api.ListParticipantsRequest(room=room))
    return {one.identity: one for one in listed.participants}


@contextlib.asynccontextmanager
async def publishing(command, kill=False):
    """Runs an encoder or a player, which prints a line once it is connected. It stops when its input closes, or by `kill`."""
    process = await asyncio.create_subprocess_exec(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    try:
        process.first_line = await asyncio.wait_for(process.stdout.readline(), 30)
        assert process.first_line, "the client did not connect"
        yield process
    finally:
        if kill and process.returncode is None:
            process.kill()
        process.stdin.close()
        try:
            await asyncio.wait_for(process.wait(), TIMEOUT)
        except TimeoutError:
            process.kill()
            raise


def ffmpeg(url, *arguments, kill=False):
    """Publishes with FFmpeg's WHIP muxer. `encoder.py` describes the arguments."""
    return publishing([*ENCODER, url, *arguments], kill)


def write_clip(folder, *arguments):
    """Encodes one group of pictures with its audio, and returns the file's path."""
    clip = folder / f"clip{''.join(arguments)}.json"
    clip.write_bytes(subprocess.check_output([*ENCODER, *arguments], timeout=60))
    return clip


def libdatachannel(url, bearer, *clips):
    """Publishes a clip in a loop, as OBS publishes. Several clips are simulcast layers."""
    return publishing(["node", JS / "whip_datachannel.mjs", url, bearer, *clips])


def libdatachannel_player(url, bearer):
    """Plays VP8 video over WHEP. The process prints `frame` for each frame, and each state of its connection."""
    return publishing(["node", JS / "whip_datachannel.mjs", url, bearer])


async def plays(client, identity):
    """Waits until an SDK client decodes an encoder's video and audio that arrive after this call."""
    client.counters.pop(identity, None)
    client.pitches.pop(identity, None)
    await until(lambda: client.sees_motion(identity, 10), TIMEOUT, f"{client.identity} sees {identity}")
    await until(lambda: client.hears(identity, HERTZ), TIMEOUT, f"{client.identity} hears {identity}")
