// The agent of agent_chromium.mjs, in Firefox.

process.env.FLOTILLA_BROWSER = 'firefox';
await import('./agent_chromium.mjs');
