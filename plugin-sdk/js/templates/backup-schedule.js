export const defaults = { full: 'daily at 02:00 in UTC', keep: '7 daily' };

/** @type {kuorum.PlanBackup<typeof defaults>} */
export function planBackup(_input, { full, keep }) {
  return kuorum.backups({ full, keep });
}
