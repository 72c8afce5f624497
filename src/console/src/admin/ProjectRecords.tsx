// What an admin adds to a project: API keys, webhooks and admin tokens.

import type { CallOptions } from '@connectrpc/connect';
import type { ReactNode } from 'react';

import { Empty, Panel } from '../parts/basics';
import { Action } from './Action';
import { admin, OWN_NODE, proto, SLOW_INTERVAL_MS, UNSCOPED, usePoll, type Polled } from './api';
import { Loaded, Name } from './elements';
import { Choice, Field, listOf, NameField, ShownOnce, textOf } from './fields';
import { time, words } from './format';
import { Table, type Column } from './List';

/** These lists are read from all regions. */
const POLLING = { ...OWN_NODE, intervalMs: SLOW_INTERVAL_MS };

interface RecordsProps<Row> {
  id: string;
  title: string;
  empty: string;
  from: Polled<Row[]>;
  keyOf: (row: Row) => string;
  columns: Column<Row>[];
  /** The actions that add a record. */
  children: ReactNode;
}

function Records<Row>({ id, title, empty, from, children, ...table }: RecordsProps<Row>) {
  return (
    <Panel id={id} title={title}>
      <Loaded from={from}>{(rows) => (rows.length ? <Table rows={rows} {...table} /> : <Empty>{empty}</Empty>)}</Loaded>
      <div className="buttons">{children}</div>
    </Panel>
  );
}

export function Keys() {
  const polled = usePoll(['keys'], async (call) => (await admin.listApiKeys({}, call)).keys, POLLING);
  const remove = ({ apiKey, configured }: proto.ApiKey) =>
    !configured && (
      <Action verb="Delete" subject={`key ${apiKey}`} {...OWN_NODE} run={(call) => admin.deleteApiKey({ apiKey }, call)}>
        Its tokens admit nobody, and it signs no more webhooks. Running sessions stay, and can resume.
      </Action>
    );
  const fields = (
    <>
      <Field label="API key" name="key" required />
      <Field label="Secret" name="secret" type="password" autoComplete="new-password" required />
    </>
  );
  const add = (call: CallOptions, _: boolean, form: FormData) =>
    admin.createApiKey({ apiKey: textOf(form, 'key'), secret: String(form.get('secret') ?? '') }, call);
  return (
    <Records
      id="keys"
      title="API keys"
      empty="The project has no key, so it admits nobody."
      from={polled}
      keyOf={({ apiKey }) => apiKey}
      columns={[
        ['Key', ({ apiKey }) => <Name>{apiKey}</Name>],
        ['Created', ({ configured, createdAtMs }) => (configured ? 'in the configuration' : time(createdAtMs))],
        ['Action', remove, 'number'],
      ]}
    >
      <Action verb="Create" subject="a key" {...OWN_NODE} run={add} show={(key) => <ShownOnce of={{ 'API key': key.apiKey, Secret: key.secret }} />}>
        The node generates a key and its secret. The project’s other keys stay valid.
      </Action>
      <Action verb="Import" subject="a key" {...OWN_NODE} fields={fields} run={add}>
        Tokens that an existing key signs then admit to this project.
      </Action>
    </Records>
  );
}

/** Some receivers have their secret in the path. */
const hostOf = ({ url }: proto.ProjectWebhook) => URL.parse(url)?.host ?? '';

function eventsOf({ includeEvents, excludeEvents }: proto.ProjectWebhook) {
  if (includeEvents.length) return includeEvents.join(', ');
  return excludeEvents.length ? `all but ${excludeEvents.join(', ')}` : 'all';
}

function WebhookActions({ of }: { of: proto.ProjectWebhook }) {
  const target = { subject: `webhook ${of.id}`, ...OWN_NODE };
  const outcome = ({ delivered, result }: proto.TestProjectWebhookResponse) => (
    <p className={delivered ? undefined : 'notice'}>
      {delivered ? 'Delivered' : 'Not delivered'}: <Name>{result}</Name>
    </p>
  );
  return (
    <div className="buttons">
      <Action verb="Test" {...target} run={(call) => admin.testProjectWebhook({ id: of.id }, call)} show={outcome}>
        <Name>{hostOf(of)}</Name> gets one signed <code>room_started</code> for the room <code>flotilla-webhook-test</code>.
      </Action>
      <Action verb="Delete" {...target} run={(call) => admin.deleteProjectWebhook({ id: of.id }, call)}>
        <Name>{hostOf(of)}</Name> gets no more events from it, and the undelivered ones are dropped.
      </Action>
    </div>
  );
}

export function ProjectWebhooks() {
  const polled = usePoll(['receivers'], async (call) => (await admin.listProjectWebhooks({}, call)).webhooks, POLLING);
  const fields = (
    <>
      <Field label="URL" name="url" type="url" required />
      <Field label="Signing key" name="key" placeholder="The project’s oldest key" />
      <Field label="Only these events" name="include" placeholder="Such as room_started, room_finished" />
      <Field label="Or all but these events" name="exclude" />
    </>
  );
  const add = (call: CallOptions, _: boolean, form: FormData) => {
    const filter = { includeEvents: listOf(form, 'include'), excludeEvents: listOf(form, 'exclude') };
    return admin.addProjectWebhook({ url: textOf(form, 'url'), signingKey: textOf(form, 'key'), ...filter }, call);
  };
  return (
    <Records
      id="receivers"
      title="Webhooks"
      empty="No webhook was added."
      from={polled}
      keyOf={({ id }) => id}
      columns={[
        ['Receiver', (one) => <Name>{hostOf(one)}</Name>],
        ['Id', ({ id }) => id, 'detail'],
        ['Events', (one) => <Name>{eventsOf(one)}</Name>],
        ['Signing key', ({ signingKey }) => (signingKey ? <Name>{signingKey}</Name> : 'the oldest'), 'detail'],
        ['Action', (one) => <WebhookActions of={one} />, 'number'],
      ]}
    >
      <Action verb="Add" subject="a webhook" {...OWN_NODE} fields={fields} run={add}>
        The receiver gets the project’s events, signed with one of its keys.
      </Action>
    </Records>
  );
}

const ROLES: [proto.AdminRole, string][] = [
  [proto.AdminRole.VIEWER, 'viewer: reads rooms and calls'],
  [proto.AdminRole.MODERATOR, 'moderator: also mutes, removes and closes'],
  [proto.AdminRole.ADMIN, 'admin: does everything in its scope'],
];

/** The tokens that reach only the project `of`. Without it, those that reach all projects. */
export function Tokens({ of }: { of?: proto.Project }) {
  const project = of?.id ?? '';
  const load = async (call: CallOptions) => (await admin.listAdminTokens({}, call)).tokens.filter((token) => token.project === of?.id);
  const polled = usePoll(['tokens', project], load, { ...POLLING, ...UNSCOPED });
  const remove = ({ name }: proto.AdminToken) => (
    <Action verb="Delete" subject={`token ${name}`} {...UNSCOPED} run={(call) => admin.deleteAdminToken({ name, project }, call)}>
      Whoever uses it loses access to the admin port, and is signed out of the console.
    </Action>
  );
  const fields = (
    <>
      <NameField />
      <Choice label="Role" name="role" options={ROLES} />
    </>
  );
  const add = (call: CallOptions, _: boolean, form: FormData) =>
    admin.createAdminToken({ name: textOf(form, 'name'), role: Number(textOf(form, 'role')), project }, call);
  return (
    <Records
      id="tokens"
      title={of ? 'Admin tokens' : 'Admin tokens for all projects'}
      empty={`No named token reaches ${of ? 'only this project' : 'all projects'}.`}
      from={polled}
      keyOf={({ name }) => name}
      columns={[
        ['Name', ({ name }) => <Name>{name}</Name>],
        ['Role', ({ role }) => words(proto.AdminRole[role])],
        ['Action', remove, 'number'],
      ]}
    >
      <Action verb="Create" subject="a token" {...UNSCOPED} fields={fields} run={add} show={({ token }) => <ShownOnce of={{ 'Admin token': token }} />}>
        It signs in to the console and the CLI, for {of ? <Name>{`project ${of.name}`}</Name> : 'all projects'}.
      </Action>
    </Records>
  );
}
