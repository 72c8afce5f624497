#!/bin/sh
# LiveKit's Python SDK 1.3.0 on Linux trusts one certificate for signalling, and refuses it for TURN.
#
# SSL_CERT_FILE names a private CA, and the secure WebSocket connects. The join response then names a
# `turns:` server with the same name and certificate, and the SDK ends that handshake with an alert.
# It does the same with the CA in the system's bundle.
# So a company's own CA works for signalling, but not for media on a network that allows only TLS.
#
# Output seen, in both runs:
#   signalling: accepted
#   TURN: TLSV1_ALERT_UNKNOWN_CA
#
# Needs root, for a network namespace and a mount namespace.
set -eu
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check livekit==1.3.0 livekit-api==1.2.2

new="openssl req -x509 -newkey rsa:2048 -nodes -days 1"
$new -subj /CN=authority -keyout ca.key -out ca.pem 2>/dev/null
$new -subj /CN=node -CA ca.pem -CAkey ca.key -keyout key.pem -out cert.pem \
  -addext subjectAltName=DNS:node.test -addext basicConstraints=CA:FALSE 2>/dev/null
echo "192.0.2.1 node.test" >hosts

cat >main.py <<'END'
import asyncio, os, socket, ssl
from aiohttp import web
from livekit import rtc
from livekit.protocol.rtc import SignalResponse

tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
tls.load_cert_chain("cert.pem", "key.pem")
turn = tls.wrap_socket(socket.create_server(("192.0.2.1", 5349)), server_side=True)

async def signal(request):
    line = web.WebSocketResponse()
    await line.prepare(request)
    print("signalling: accepted", flush=True)
    server = dict(urls=["turns:node.test:5349?transport=tcp"], username="a", credential="b")
    join = dict(room=dict(sid="RM_a"), participant=dict(sid="PA_a"), ice_servers=[server],
                fast_publish=True, ping_interval=5, ping_timeout=15)
    await line.send_bytes(SignalResponse(join=join).SerializeToString())
    offer = "\r\n".join([
        "v=0", "o=- 1 1 IN IP4 0.0.0.0", "s=-", "t=0 0", "a=group:BUNDLE 0",
        "m=application 9 UDP/DTLS/SCTP webrtc-datachannel", "c=IN IP4 0.0.0.0", "a=mid:0", "a=setup:actpass",
        "a=ice-ufrag:abcd", "a=ice-pwd:" + "p" * 24, "a=fingerprint:sha-256 " + ":".join(["AB"] * 32), ""])
    await line.send_bytes(SignalResponse(offer=dict(type="offer", sdp=offer)).SerializeToString())
    await asyncio.Event().wait()

async def main():
    runner = web.ServerRunner(web.Server(signal))
    await runner.setup()
    await web.TCPSite(runner, "192.0.2.1", 443, ssl_context=tls).start()
    options = rtc.RoomOptions(single_peer_connection=False)
    joining = asyncio.create_task(rtc.Room().connect("wss://node.test", "token", options))
    try:
        await asyncio.to_thread(turn.accept)
        print("TURN: accepted", flush=True)
    except ssl.SSLError as error:
        print("TURN:", error.reason, flush=True)
    os._exit(0)

asyncio.run(main())
END
unshare --net --mount sh -ec '
  mount --bind hosts /etc/hosts
  ip link set lo up
  ip link add eth0 up type veth peer name other
  ip link set other up
  ip address add 192.0.2.1/24 dev eth0
  sleep 1
  env -i SSL_CERT_FILE=ca.pem timeout 30 venv/bin/python main.py 2>log
  mount --bind ca.pem /etc/ssl/certs/ca-certificates.crt
  env -i SSL_CERT_FILE=ca.pem timeout 30 venv/bin/python main.py 2>log' | tee seen
printf 'signalling: accepted\nTURN: %s\n' TLSV1_ALERT_UNKNOWN_CA TLSV1_ALERT_UNKNOWN_CA | cmp - seen
