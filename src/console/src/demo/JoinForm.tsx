// The form for a custom room, name, node and source. The page's URL can set the same values.

import { nodeLabel } from '../parts/model';
import type { Settings } from './call';
import type { Demo } from './useDemo';

const SOURCES: Record<Settings['source'], string> = {
  none: 'nothing',
  devices: 'camera and microphone',
  generated: 'generated video and tone',
  'generated-720p': 'the same in 720p',
};

const sourceOf = (text: string | null) => (text && Object.hasOwn(SOURCES, text) ? text : 'none') as Settings['source'];

export function settingsOf(query: URLSearchParams): Settings {
  return {
    room: query.get('room') || 'demo',
    identity: query.get('identity') || `guest-${Math.random().toString(36).slice(2, 5)}`,
    node: Number(query.get('node')) || null,
    source: sourceOf(query.get('source')),
  };
}

export function JoinForm({ demo: { settings, setSettings, nodes, join } }: { demo: Demo }) {
  const set = (change: Partial<Settings>) => setSettings({ ...settings, ...change });
  return (
    <details className="join">
      <summary>Join with a camera or other settings</summary>
      <form
        onSubmit={(event) => {
          event.preventDefault();
          void join({ withGenerated: false });
        }}
      >
        <label>
          Room
          <input required maxLength={64} value={settings.room} onChange={({ target }) => set({ room: target.value })} />
        </label>
        <label>
          Name
          <input required maxLength={64} value={settings.identity} onChange={({ target }) => set({ identity: target.value })} />
        </label>
        <label>
          Node
          <select value={settings.node ?? ''} onChange={({ target }) => set({ node: Number(target.value) || null })}>
            <option value="">any</option>
            {nodes.map((node) => (
              <option key={node.id} value={node.id}>
                {nodeLabel(node)}
              </option>
            ))}
          </select>
        </label>
        <label>
          Publish
          <select value={settings.source} onChange={({ target }) => set({ source: sourceOf(target.value) })}>
            {Object.entries(SOURCES).map(([source, text]) => (
              <option key={source} value={source}>
                {text}
              </option>
            ))}
          </select>
        </label>
        <button>Join</button>
      </form>
    </details>
  );
}
