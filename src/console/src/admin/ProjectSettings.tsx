// A project's current use, limits and settings, and the dialogs that change them.

import type { CallOptions } from '@connectrpc/connect';

import { Panel } from '../parts/basics';
import { Action } from './Action';
import { admin, OWN_NODE, type proto } from './api';
import { Facts, Name } from './elements';
import { Checkbox, Choice, Field, listOf, textOf } from './fields';
import { bytes, number } from './format';
import type { Column } from './List';
import { useRights } from './rights';

const UINT32_MAX = 2 ** 32 - 1;

/** The configuration file defines the default project, so no call changes it. */
export const isDefault = ({ id }: proto.Project) => id === 'default';

function against<T extends number | bigint>(used: T, limit: T, format: (value: T) => string) {
  if (!limit) return format(used);
  const text = `${format(used)} of ${format(limit)}`;
  return used >= limit ? <span className="state warning">{text}</span> : text;
}

export const USAGE: Column<proto.Project>[] = [
  ['Participants', (one) => against(one.participants, one.maxParticipants, number), 'number'],
  ['Rooms', (one) => against(one.rooms, one.maxRooms, number), 'detail number'],
  ['Recordings', (one) => against(one.recordings, one.maxRecordings, number), 'detail number'],
  ['Stored state', (one) => against(one.stateBytes, one.maxStateBytes, bytes), 'detail number'],
];

/** Leaves out the values that the dialog began with, so that it undoes no change of someone else. */
function changed<T extends Partial<Omit<proto.Project, '$typeName'>>>(before: proto.Project, values: T) {
  return Object.fromEntries(Object.entries(values).filter(([name, value]) => value !== before[name as keyof proto.Project])) as Partial<T>;
}

export function Limits({ of }: { of: proto.Project }) {
  const { isOperator } = useRights();
  const allowed = (value: boolean) => (value ? 'allowed' : 'refused');
  return (
    <Panel id="limits" title="Current use and limits" note="In the region of this node">
      <Facts
        of={{
          ...Object.fromEntries(USAGE.map(([title, cell]) => [title, cell(of)])),
          'API changes': of.maxChangesPerSecond > 0 && `${number(of.maxChangesPerSecond)} per second and node`,
          'Private addresses': !isDefault(of) && allowed(of.allowPrivateAddresses),
          'LiveKit’s workers': !isDefault(of) && allowed(of.allowWorkers),
          'Phone numbers': of.sipNumbers.length > 0 && <Name>{of.sipNumbers.join(', ')}</Name>,
        }}
      />
      {isOperator && !isDefault(of) && <ChangeLimits of={of} />}
    </Panel>
  );
}

function ChangeLimits({ of }: { of: proto.Project }) {
  const limit = (label: string, name: keyof proto.Project & `max${string}`, placeholder = 'No limit', max = UINT32_MAX) => (
    <Field label={label} name={name} type="number" min={0} max={max} placeholder={placeholder} defaultValue={String(of[name] || '')} />
  );
  const fields = (
    <>
      {limit('Participants', 'maxParticipants')}
      {limit('Rooms', 'maxRooms')}
      {limit('Recordings', 'maxRecordings')}
      {limit('Bytes of stored state', 'maxStateBytes', 'Half of the state’s budget', Number.MAX_SAFE_INTEGER)}
      {limit('API changes per second and node', 'maxChangesPerSecond', 'Half of the node’s limit')}
      <Field label="Phone numbers for its inbound trunks" name="numbers" placeholder="Separated by commas" defaultValue={of.sipNumbers.join(', ')} />
      <Checkbox label="Its webhooks and stores may have private addresses" name="private" value={of.allowPrivateAddresses} />
      <Checkbox label="It may use LiveKit’s workers" name="workers" value={of.allowWorkers} />
    </>
  );
  const run = (call: CallOptions, _: boolean, form: FormData) => {
    const numberOf = (name: string) => Number(textOf(form, name));
    const numbers = listOf(form, 'numbers');
    const values = changed(of, {
      maxParticipants: numberOf('maxParticipants'),
      maxRooms: numberOf('maxRooms'),
      maxRecordings: numberOf('maxRecordings'),
      maxStateBytes: BigInt(numberOf('maxStateBytes')),
      maxChangesPerSecond: numberOf('maxChangesPerSecond'),
      allowPrivateAddresses: form.has('private'),
      allowWorkers: form.has('workers'),
    });
    return admin.updateProject({ ...values, sipNumbers: String(numbers) === String(of.sipNumbers) ? undefined : { numbers } }, call);
  };
  return (
    <div className="buttons">
      <Action verb="Change" subject={`the limits of ${of.name}`} {...OWN_NODE} fields={fields} run={run}>
        The limits apply in each region. A lower one ends no call.
      </Action>
    </div>
  );
}

const switchText = (value: boolean | undefined) => (value === undefined ? 'as in the configuration' : value ? 'on' : 'off');

export function Settings({ of }: { of: proto.Project }) {
  const { isAdmin } = useRights();
  if (isDefault(of)) return <p className="soft">The configuration file has the settings of the default project.</p>;
  return (
    <Panel id="settings" title="Settings">
      <Facts
        of={{
          'A join creates its room': switchText(of.autoCreate),
          'Remote unmute': switchText(of.remoteUnmute),
          'Recording of agents’ conversations': switchText(of.userDataRecording),
          'Room presets': <Name>{of.roomPresets.join(', ') || 'none'}</Name>,
          Id: of.id,
        }}
      />
      {isAdmin && <ChangeSettings of={of} />}
    </Panel>
  );
}

function ChangeSettings({ of }: { of: proto.Project }) {
  const choice = (label: string, name: 'autoCreate' | 'remoteUnmute' | 'userDataRecording') => {
    // No call brings a setting back to that of the configuration.
    const values = of[name] === undefined ? [undefined, true, false] : [true, false];
    return <Choice label={label} name={name} value={String(of[name] ?? '')} options={values.map((one) => [String(one ?? ''), switchText(one)])} />;
  };
  const fields = (
    <>
      {choice('A join creates its room', 'autoCreate')}
      {choice('Remote unmute', 'remoteUnmute')}
      {choice('Recording of agents’ conversations', 'userDataRecording')}
      <Field label="Room presets as JSON" name="presets" placeholder='{"small": {"maxParticipants": 4}}' />
    </>
  );
  const run = (call: CallOptions, _: boolean, form: FormData) => {
    const switchOf = (name: string) => (textOf(form, name) ? textOf(form, name) === 'true' : undefined);
    const values = changed(of, { autoCreate: switchOf('autoCreate'), remoteUnmute: switchOf('remoteUnmute'), userDataRecording: switchOf('userDataRecording') });
    return admin.updateProject({ ...values, roomPresets: textOf(form, 'presets') || undefined }, call);
  };
  return (
    <div className="buttons">
      <Action verb="Change" subject={`the settings of ${of.name}`} {...OWN_NODE} fields={fields} run={run}>
        New room presets replace all earlier ones. An empty field keeps them, and <code>{'{}'}</code> deletes them. The recording stores what callers say to agents, as text and audio.
      </Action>
    </div>
  );
}
