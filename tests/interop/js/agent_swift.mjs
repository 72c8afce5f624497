// The agent of agent_chromium.mjs, with the stand-in for the Swift SDK. FLOTILLA_STAND_IN=swift2 gives it two peer connections.

process.env.FLOTILLA_STAND_IN ??= 'swift';
await import('./agent_chromium.mjs');
