// The searchable list of all projects that the token may see.

import { admin, UNSCOPED, type proto } from './api';
import { List, type Column } from './List';

export function ProjectList({ id, columns }: { id: string; columns: Column<proto.Project>[] }) {
  return (
    <List
      id={id}
      title="Projects"
      hint="Name or id"
      empty="No project exists."
      scope={UNSCOPED}
      method={admin.listProjects}
      field="projects"
      keyOf={(project) => project.id}
      columns={columns}
    />
  );
}
