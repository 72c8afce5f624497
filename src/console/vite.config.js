import { defineConfig } from 'vite';

export default defineConfig({
  // Relative URLs work under /demo/, on the admin port, and behind a proxy's path prefix.
  base: './',
  build: {
    target: 'es2022',
    chunkSizeWarningLimit: 2000,
    rolldownOptions: {
      input: ['index.html', 'console.html'],
      // React libraries have "use client", which concerns only server rendering.
      onLog: (level, log, print) => log.code === 'MODULE_LEVEL_DIRECTIVE' || print(level, log),
    },
  },
});
