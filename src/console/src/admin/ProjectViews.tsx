// The list of projects, and one project with its usage, settings and records.

import { Code, type CallOptions } from '@connectrpc/connect';

import { Action } from './Action';
import { admin, OWN_NODE, UNSCOPED, useProject, type proto } from './api';
import { Heading, Loaded, Name, State } from './elements';
import { NameField, textOf } from './fields';
import type { Column } from './List';
import { ProjectList } from './ProjectList';
import { Keys, ProjectWebhooks, Tokens } from './ProjectRecords';
import { isDefault, Limits, Settings, USAGE } from './ProjectSettings';
import { useRights } from './rights';
import { hashOf, Link } from './route';
import { Usage } from './Usage';

const COLUMNS: Column<proto.Project>[] = [
  [
    'Project',
    ({ id, name }) => (
      <Link to="project" query={{ project: id }}>
        <Name>{name}</Name>
      </Link>
    ),
  ],
  ['Id', ({ id }) => id, 'detail'],
  ['State', ({ suspended }) => <State>{suspended ? 'suspended' : 'active'}</State>],
  ...USAGE,
];

export function ProjectsView() {
  const { isOperator } = useRights();
  const create = async (call: CallOptions, _: boolean, form: FormData) => {
    const { id } = await admin.createProject({ name: textOf(form, 'name') }, call);
    location.assign(hashOf('project', { project: id }));
  };
  return (
    <>
      <Heading title="Projects">
        {isOperator && (
          <Action verb="Create" subject="a project" {...UNSCOPED} fields={<NameField />} run={create}>
            It has its own rooms, keys and webhooks. It admits nobody until it has a key.
          </Action>
        )}
      </Heading>
      <ProjectList id="projects" columns={COLUMNS} />
      {isOperator && <Tokens />}
    </>
  );
}

export function ProjectView() {
  const { isAdmin, isOperator } = useRights();
  const polled = useProject();
  return (
    <>
      <Heading title={polled.data?.name ?? 'Project'} above={<Link to="projects">Projects</Link>}>
        {isOperator && polled.data && !isDefault(polled.data) && <Lifecycle of={polled.data} />}
      </Heading>
      <Loaded from={polled}>
        {(project) => (
          <>
            <Usage of={project} />
            <Limits of={project} />
            <Settings of={project} />
            {isAdmin && (
              <>
                <Keys />
                <ProjectWebhooks />
                <Tokens of={project} />
              </>
            )}
          </>
        )}
      </Loaded>
    </>
  );
}

function Lifecycle({ of: { name, suspended } }: { of: proto.Project }) {
  const target = { subject: `project ${name}`, ...OWN_NODE };
  const remove = async (call: CallOptions, endCalls: boolean) => {
    await admin.deleteProject({ endCalls }, call);
    location.replace(hashOf('projects', {}));
  };
  return (
    <div className="buttons">
      {suspended ? (
        <Action verb="Resume" {...target} run={(call) => admin.resumeProject({}, call)}>
          Its keys admit participants again.
        </Action>
      ) : (
        <Action verb="Suspend" {...target} run={(call) => admin.suspendProject({}, call)}>
          Its rooms close, and its keys admit nobody. Its records stay.
        </Action>
      )}
      <Action verb="Delete" {...target} option="End its calls" optionAfter={Code.Aborted} run={remove}>
        Its keys, webhooks, admin tokens and other records are deleted. This cannot be undone.
      </Action>
    </div>
  );
}
