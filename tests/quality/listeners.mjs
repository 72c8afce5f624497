// Runs Firefox or the Python SDK on the viewer's host, instead of Chromium. They serve only cells without video.
//
// Each is a program that reads one JSON line for each call: the name of a function of page.html, and its arguments.
// It answers with one JSON line, and ends when its input closes.

import { spawn } from 'node:child_process';
import { once } from 'node:events';
import fs from 'node:fs';
import readline from 'node:readline';
import { fileURLToPath } from 'node:url';

const ANSWER_MS_MAX = 60_000;

const file = (name) => fileURLToPath(new URL(name, import.meta.url));

export const LISTENERS = {
  firefox: { program: process.execPath, script: file('listener_firefox.mjs') },
  python: { program: file('../interop/.venv/bin/python'), script: file('listener.py') },
};

/** Returns a function that starts one listener. A listener has `call` and `close`, as `Client` needs them. */
export function listenerOpener(network, { listener, output }) {
  const { program, script } = LISTENERS[listener];
  const launcher = network.launcher('viewer', program);
  const logPath = `${output}/${listener}.log`;
  const log = fs.openSync(logPath, 'w');
  return () => {
    // `startProcess` would kill the program before it has ended its Firefox.
    const child = spawn(launcher, [script], { stdio: ['pipe', 'pipe', log], detached: true });
    const exited = once(child, 'exit');
    const answers = readline.createInterface({ input: child.stdout })[Symbol.asyncIterator]();
    return {
      async call(name, ...args) {
        const fail = () => {
          throw new Error(`${listener} did not answer "${name}"; see ${logPath}`);
        };
        const timer = setTimeout(fail, ANSWER_MS_MAX);
        child.stdin.write(`${JSON.stringify([name, args])}\n`);
        const { done, value } = await answers.next();
        clearTimeout(timer);
        return done ? fail() : JSON.parse(value);
      },
      close() {
        child.stdin.end();
        return exited;
      },
    };
  };
}
