// Owns the child processes and the temporary folder of a run, and removes them when the run ends.

import { spawn } from 'node:child_process';
import fs from 'node:fs';
import os from 'node:os';

export const temporary = fs.mkdtempSync(`${os.tmpdir()}/flotilla-quality-`);
const children = [];

process.on('exit', () => {
  for (const child of children) child.kill('SIGKILL');
  fs.rmSync(temporary, { recursive: true, force: true, maxRetries: 3 });
});
for (const signal of ['SIGTERM', 'SIGINT', 'SIGHUP']) process.on(signal, () => process.exit(2));

/** Starts a program in a session of its own. */
export function startProcess(program, args, options) {
  const child = spawn(program, args, { ...options, detached: true });
  children.push(child);
  return child;
}
