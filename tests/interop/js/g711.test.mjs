// Chromium plays PCMU and PCMA from the Go SDK. FLOTILLA_GO is the test program built from ../go.

import assert from 'node:assert/strict';
import { spawn } from 'node:child_process';
import { test } from 'node:test';

import { join, nodes, received } from './call.mjs';

test('G.711 is audible on another node, with one and two connections', { timeout: 90_000 }, async (context) => {
  const go = spawn(process.env.FLOTILLA_GO, ['-test.run', '^TestHoldG711$'], { stdio: ['pipe', 2, 2] });
  context.after(() => go.kill());
  for (const single of [true, false]) {
    const listener = await join(nodes[1], `TestHoldG711-${go.pid}`, `listener-${single}`, { single });
    for (const mime of ['audio/PCMU', 'audio/PCMA']) {
      assert.deepEqual(await received(listener, mime), { used: mime, announced: mime });
    }
    await listener.close();
  }
});
