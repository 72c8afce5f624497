// The agent of agent_chromium.mjs, with the stand-in for the Swift SDK.

process.env.FLOTILLA_STAND_IN = 'swift';
await import('./agent_chromium.mjs');
