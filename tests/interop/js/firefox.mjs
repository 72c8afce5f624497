// A call between two participants in one page of Debian's Firefox, which playwright cannot drive.
//
// usage: firefox.mjs URL TOKEN URL TOKEN
// Prints `ready` as the agents do, once both have media and data. Holds the call until it reads input.
// The profile trusts the CA that ../../certificate.sh has put into HOME.

import { once } from 'node:events';
import { cp, mkdtemp, readFile } from 'node:fs/promises';
import { createServer } from 'node:http';
import { networkInterfaces } from 'node:os';
import { text } from 'node:stream/consumers';

import { launchFirefox } from './firefox_page.mjs';

/** Connects the two participants. This function runs inside the Firefox page. */
async function call(words) {
  const { Room, RoomEvent, createLocalTracks } = await import('/sdk');
  const until = async (holds) => {
    while (!(await holds())) await new Promise((resolve) => setTimeout(resolve, 100));
  };
  const rooms = [new Room(), new Room()];
  const heard = new Set();
  let took;
  for (const room of rooms) {
    room.on(RoomEvent.DataReceived, () => heard.add(room));
    const tracks = await createLocalTracks({ audio: true, video: { resolution: { width: 160, height: 120 } } });
    const begun = performance.now();
    await room.connect(words.shift(), words.shift());
    const codecs = room.engine.latestJoinResponse.enabledPublishCodecs;
    if (codecs.some(({ mime }) => /h264/i.test(mime))) throw new Error('Firefox on Linux may publish H.264');
    for (const track of tracks) await room.localParticipant.publishTrack(track, { simulcast: false });
    took ??= performance.now() - begun;
  }
  for (const room of rooms) {
    await room.localParticipant.publishData(new Uint8Array(1), { reliable: true });
    for (const [source, counter] of [['microphone', 'packetsReceived'], ['camera', 'framesDecoded']]) {
      await until(async () => {
        const [other] = room.remoteParticipants.values();
        const report = await other?.getTrackPublication(source)?.track?.getRTCStatsReport();
        return [...(report?.values() ?? [])].some((one) => one.type === 'inbound-rtp' && one[counter] > 5);
      });
    }
  }
  await until(() => heard.size === 2);
  return { name: 'ready', room: rooms[0].name, took };
}

const page = `<!doctype html><script type="module">
  const said = await (${call})(${JSON.stringify(process.argv.slice(2))})
    .catch((error) => ({ name: 'join_failed', text: String(error) }));
  fetch('/', { method: 'POST', body: JSON.stringify({ kind: 'event', at: 0, ...said }) });
</script>`;
const sdk = await readFile(new URL('node_modules/livekit-client/dist/livekit-client.esm.mjs', import.meta.url));
const server = createServer(async (request, response) => {
  if (request.method === 'POST') console.log(await text(request));
  const [type, body] = request.url === '/sdk' ? ['text/javascript', sdk] : ['text/html', page];
  response.writeHead(200, { 'content-type': type }).end(body);
});
// With fake media devices, Firefox gathers ICE candidates only for the IP version of the page's URL.
const hasIpv4 = Object.values(networkInterfaces()).flat().some((one) => one.family === 'IPv4' && !one.internal);
await once(server.listen(0, hasIpv4 ? '127.0.0.1' : '::1'), 'listening');

const profile = await mkdtemp(`${process.env.HOME}/firefox-`);
await cp(`${process.env.HOME}/.pki/nssdb`, profile, { recursive: true });
const address = `http://${hasIpv4 ? '127.0.0.1' : '[::1]'}:${server.address().port}/`;
const kill = await launchFirefox(profile, address);
await once(process.stdin, 'readable');
await kill();
process.exit(0);
