// What the caller's token may do. The node enforces it, in `src/node/api/admin/access.rs`.

import { createContext, use } from 'react';

import { AdminRole, type GetAccessResponse } from '../../generated/admin_pb';

export function rightsOf(access?: GetAccessResponse) {
  const role = access?.role ?? AdminRole.UNSPECIFIED;
  return {
    mayModerate: role >= AdminRole.MODERATOR,
    /** Manages the settings, keys, webhooks and tokens of the projects that it reaches. */
    isAdmin: role === AdminRole.ADMIN,
    /** An admin of all projects. It also manages the cluster, the projects themselves, and their limits. */
    isOperator: role === AdminRole.ADMIN && access?.project === undefined,
  };
}

export const Rights = createContext(rightsOf());

export const useRights = () => use(Rights);
