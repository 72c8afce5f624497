#!/bin/sh
# FFmpeg 8.1.3's WHIP muxer (PyAV 18.1.1) sends only one ICE check if it is the DTLS client.
#
# By default, the muxer repeats its STUN binding request until it has a response. With `whip_flags=dtls_active`,
# it starts DTLS about 50 ms after the first request, with or without a response, and sends no further request.
# RFC 8489, section 6.2.1, asks for retransmissions. An ICE-lite server learns the client's address only from
# that request, so the muxer raises an error after about a minute if that one datagram is lost.
#
# The server below answers the offer, and lists the datagrams of the first half second.
#
# Output seen:
#   default: more than one binding request, 0 ClientHello
#   dtls_active: 1 binding request, 1 ClientHello
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check av==18.1.1

cat > publish.py <<'END'
import sys

import av

with av.open(sys.argv[1], "w", "whip", {"whip_flags": flag for flag in sys.argv[2:]}) as output:
    output.add_stream("libopus", 48000, layout="stereo")
    output.start_encoding()
END

cat > server.py <<'END'
import http.server
import socket
import subprocess
import sys
import time


class Whip(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        offer = self.rfile.read(int(self.headers["Content-Length"])).decode()
        lines = [
            *("v=0", "o=- 1 1 IN IP4 127.0.0.1", "s=-", "t=0 0", "a=ice-lite", "a=group:BUNDLE 0"),
            *("m=audio 9 UDP/TLS/RTP/SAVPF 111", "c=IN IP4 0.0.0.0", "a=mid:0", "a=recvonly", "a=rtcp-mux"),
            *("a=ice-ufrag:lite", "a=ice-pwd:apasswordof24characters0", "a=rtpmap:111 opus/48000/2"),
            "a=fingerprint:sha-256 " + ":".join(32 * ["AB"]),
            "a=setup:passive" if "a=setup:active" in offer else "a=setup:active",
            f"a=candidate:1 1 udp 2130706431 127.0.0.1 {media.getsockname()[1]} typ host",
        ]
        answer = "".join(f"{line}\r\n" for line in lines).encode()
        self.send_response(201)
        self.send_header("Content-Length", len(answer))
        self.end_headers()
        self.wfile.write(answer)

    def log_message(self, *_):
        pass


for flags in [], ["dtls_active"]:
    with socket.socket(type=socket.SOCK_DGRAM) as media, http.server.HTTPServer(("127.0.0.1", 0), Whip) as server:
        media.bind(("127.0.0.1", 0))
        media.settimeout(10)
        server.timeout = 10
        client = subprocess.Popen([sys.executable, "publish.py", f"http://127.0.0.1:{server.server_port}/", *flags])
        try:
            server.handle_request()
            first_bytes = [media.recv(2000)[0]]
            time.sleep(0.5)
        finally:
            client.kill()
            client.wait()
        media.setblocking(False)
        try:
            while True:
                first_bytes.append(media.recv(2000)[0])
        except BlockingIOError:
            checks = first_bytes.count(0)
    count = "more than one" if checks > 1 else checks
    print(f"{flags[0] if flags else 'default'}: {count} binding request, {first_bytes.count(22)} ClientHello")
END

venv/bin/python server.py | tee seen
diff - seen <<'END'
default: more than one binding request, 0 ClientHello
dtls_active: 1 binding request, 1 ClientHello
END
