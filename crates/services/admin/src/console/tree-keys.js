// Arrow keys in the topic tree. The key of each row is its topic.

/** @param {Element | null | undefined} row */
function focus(row) {
  const control = row?.querySelector('.branch > a') ?? row?.querySelector('button');
  if (control instanceof HTMLElement) control.focus();
}

/** @param {KeyboardEvent & { target: HTMLElement, currentTarget: HTMLElement }} event */
export function onTreeKey(event) {
  const { key, target, currentTarget } = event;
  if (target.matches('input') || event.altKey || event.ctrlKey || event.metaKey || event.shiftKey) return;
  const rows = [...currentTarget.querySelector('tbody')?.rows ?? []];
  const row = target.closest('tr');
  const toggle = /** @type {HTMLElement | null | undefined} */ (row?.querySelector('.toggle'));
  const isOpen = toggle?.ariaExpanded === 'true';
  const parent = () => rows.findLast(({ dataset }) => row?.dataset.key?.startsWith(`${dataset.key}/`));
  /** @type {Record<string, (() => void) | null>} */
  const moves = {
    ArrowDown: () => focus(row ? row.nextElementSibling : rows[0]),
    ArrowUp: row && (() => focus(row.previousElementSibling)),
    ArrowRight: row && (() => (isOpen ? focus(row.nextElementSibling) : toggle?.click())),
    ArrowLeft: row && (() => (isOpen ? toggle.click() : focus(parent()))),
    Home: () => focus(rows[0]),
    End: () => focus(rows.at(-1)),
  };
  if (!moves[key]) return;
  event.preventDefault();
  moves[key]();
}
