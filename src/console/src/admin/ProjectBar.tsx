// Shows the project that the views are about, and selects another one.

import { Code } from '@connectrpc/connect';
import { useEffect, useRef, useState } from 'react';

import { useFirstProjects, useProject } from './api';
import { Name, State } from './elements';
import { ProjectList } from './ProjectList';
import { Link, useRoute } from './route';

/** Another project does not have the room or the call that these views show, so each leads to its list. */
const LISTS = new Map(Object.entries({ room: 'rooms', track: 'rooms', participant: 'rooms', call: 'calls' }));

/** It is hidden while the caller reaches only one project, unless the URL names another one. */
export function ProjectBar({ view }: { view: string }) {
  const { project } = useRoute();
  const [first, second] = useFirstProjects();
  if (!first || (!second && ['', first.id, first.name].includes(project))) return null;
  return <Selector view={LISTS.get(view) ?? view} />;
}

function Selector({ view }: { view: string }) {
  const { project } = useRoute();
  const { data, error } = useProject();
  const [isOpen, setOpen] = useState(false);
  return (
    <nav id="project-bar" aria-label="Project">
      <span className="soft">Project</span>
      <button type="button" aria-haspopup="dialog" onClick={() => setOpen(true)}>
        <Name>{data?.name ?? (error ? project || 'default' : '…')}</Name>
      </button>
      {data?.suspended && <State>suspended</State>}
      {error?.code === Code.NotFound && <span className="state bad">does not exist</span>}
      {isOpen && <Choices view={view} onClose={() => setOpen(false)} />}
    </nav>
  );
}

function Choices({ view, onClose }: { view: string; onClose: () => void }) {
  const { set } = useRoute();
  const dialog = useRef<HTMLDialogElement>(null);
  useEffect(() => dialog.current?.showModal(), []);
  const cancel = () => {
    set('choices', '');
    onClose();
  };
  const linkTo = ({ id, name }: { id: string; name: string }) => (
    <Link to={view} query={{ project: id }} onClick={onClose}>
      <Name>{name}</Name>
    </Link>
  );
  return (
    <dialog ref={dialog} aria-label="Select a project" onClose={cancel}>
      <ProjectList
        id="choices"
        columns={[
          ['Name', linkTo],
          ['Id', ({ id }) => <small>{id}</small>, 'number'],
        ]}
      />
      <footer>
        <button type="button" onClick={() => dialog.current?.close()}>
          Cancel
        </button>
      </footer>
    </dialog>
  );
}
