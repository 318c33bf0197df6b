// The role of an account or an API key, and the grant to read past payloads.

import { ownTenant } from './api.js';
import { h } from './dom.js';
import { field, input, select } from './ui.js';

const ROLES = { ADMINISTRATOR: 'Administrator', VIEWER: 'Viewer (read-only)' };

/** @typedef {{ role?: keyof typeof ROLES, readHistory?: boolean, tenant?: string | null }} Privileges */

/** @param {Privileges} privileges */
export const roleText = ({ role = 'VIEWER', readHistory, tenant }) => [
  ROLES[role],
  tenant && !ownTenant() && [' of ', h('span.id', tenant)],
  role === 'VIEWER' && readHistory && h('small', 'may read past payloads'),
];

/** @param {Privileges} privileges */
export const roleFields = ({ role = 'VIEWER', readHistory }) => [
  field('Role', select('role', ROLES, role)),
  h('label.check.grant', h('input', { type: 'checkbox', name: 'readHistory', checked: role === 'VIEWER' && readHistory }),
    'May read the payloads of past messages'),
];

/** @param {FormData} form */
export const roleOf = (form) => ({ role: form.get('role'), readHistory: form.has('readHistory') });

export const tenantField = () => !ownTenant()
  && field('Tenant', input('tenant'), 'Limits access to this tenant. Leave it empty for the whole broker.');
