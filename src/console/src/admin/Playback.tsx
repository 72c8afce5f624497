// The audio of a call's agents, and the time that the player, the timeline and the transcript share.

import { createContext, use, useCallback, useEffect, useEffectEvent, useRef, useState, type ReactNode } from 'react';

import { admin, urlOf, within, type proto } from './api';
import { clock } from './format';
import { useRoute } from './route';

/** A player that fails again within this time has not failed for an expired path. */
const RENEWAL_INTERVAL_MS = 60_000;

/** A time to go to, in milliseconds since 1970. The job decides between recordings that overlap. */
interface Target {
  at: number;
  jobId?: string;
}

interface Position {
  /** Absent until something plays or is picked. */
  at?: number;
  target?: Target;
  seek: (target: Target) => void;
  advance: (at: number) => void;
}

const Shared = createContext<Position>({ seek: () => {}, advance: () => {} });

export const usePlayback = (): Position => use(Shared);

/** While the audio plays, only the users of `usePlayback` render again. Seeking also works without audio. */
export function Playback({ children }: { children: ReactNode }) {
  const [at, advance] = useState<number>();
  const [target, setTarget] = useState<Target>();
  const seek = useCallback((next: Target) => {
    setTarget(next);
    advance(next.at);
  }, []);
  return <Shared value={{ at, target, seek, advance }}>{children}</Shared>;
}

/** Plays the recording that has the latest target. */
export function Player({ recordings }: { recordings: proto.AgentAudio[] }) {
  const { target, seek } = usePlayback();
  const recording =
    recordings.find(({ jobId }) => jobId === target?.jobId) ?? recordings.findLast(({ startedAtMs }) => target && startedAtMs <= target.at) ?? recordings[0];
  if (!recording) return null;
  const choose = (id: string) => seek({ jobId: id, at: Number(recordings.find(({ jobId }) => jobId === id)?.startedAtMs) });
  return (
    <div className="player">
      {recordings.length > 1 && (
        <select aria-label="Recording" value={recording.jobId} onChange={({ target }) => choose(target.value)}>
          {recordings.map(({ jobId, startedAtMs }, index) => (
            <option key={jobId} value={jobId}>
              Job {index + 1}, from {clock(startedAtMs)}
            </option>
          ))}
        </select>
      )}
      <Recording key={recording.jobId} of={recording} />
    </div>
  );
}

function Recording({ of }: { of: proto.AgentAudio }) {
  const { project, session: sessionId } = useRoute();
  const { at, target, advance } = usePlayback();
  const audio = useRef<HTMLAudioElement>(null);
  // Each response has another path, and a new `src` would interrupt the audio.
  const [source, setSource] = useState({ path: of.path, resumes: false });
  const [hasFailed, setFailed] = useState(false);
  const renewedAt = useRef(-Infinity);
  const start = Number(of.startedAtMs);
  const moveTo = (time: number) => {
    if (audio.current) audio.current.currentTime = Math.max(0, time - start) / 1000;
  };
  const follow = useEffectEvent(moveTo);
  useEffect(() => target && follow(target.at), [target]);
  const renew = async () => {
    if (performance.now() - renewedAt.current < RENEWAL_INTERVAL_MS) return setFailed(true);
    renewedAt.current = performance.now();
    const resumes = audio.current?.paused === false;
    const response = await admin.getConversation({ sessionId }, within({ project })).catch(() => undefined);
    const fresh = response?.audio.find(({ jobId }) => jobId === of.jobId);
    if (fresh) setSource({ path: fresh.path, resumes });
    else setFailed(true);
  };
  if (hasFailed) return <p className="notice">The audio does not load, or this browser cannot play Opus in Ogg. Reload the page to try again.</p>;
  return (
    // biome-ignore lint/a11y/useMediaCaption: The transcript below follows the audio.
    <audio
      ref={audio}
      controls
      preload="metadata"
      aria-label="The call’s audio"
      src={urlOf(source.path)}
      autoPlay={source.resumes}
      onLoadedMetadata={() => at !== undefined && moveTo(at)}
      onTimeUpdate={({ currentTarget }) => currentTarget.readyState > currentTarget.HAVE_METADATA && advance(start + Math.round(currentTarget.currentTime * 1000))}
      onError={renew}
    />
  );
}
