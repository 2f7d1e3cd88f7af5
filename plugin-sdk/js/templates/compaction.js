export const defaults = { revisions: 10_000 };

/** @param {typeof defaults} config */
export function configure({ revisions }) {
  if (revisions < 1) throw new RangeError('revisions must be at least 1');
}

/** @type {kuorum.PlanCompaction<typeof defaults>} */
export function planCompaction({ ctx }, { revisions }) {
  const to = ctx.revision - BigInt(revisions);
  return { compactTo: to > ctx.compactRevision ? to : undefined, reason: `${revisions} revisions are kept` };
}
