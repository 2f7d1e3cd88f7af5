export const defaults = { hours: 24, keep: 7 };

/** @type {kuorum.PlanBackup<typeof defaults>} */
export function planBackup({ ctx, existing }, { hours, keep }) {
  const newest = existing.toSorted((a, b) => Number(b.takenMs - a.takenMs));
  const isDue = newest.length === 0 || ctx.nowMs - newest[0].takenMs >= hours * 3_600_000;
  return { action: isDue ? 'full' : 'none', delete: newest.slice(keep).map(({ id }) => id), reason: `one every ${hours} hours` };
}
