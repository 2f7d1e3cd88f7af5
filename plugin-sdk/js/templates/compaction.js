export const defaults = { revisions: 10_000 };

/** @type {kuorum.PlanCompaction<typeof defaults>} */
export function planCompaction({ ctx }, { revisions }) {
  const to = ctx.revision - BigInt(revisions);
  return { compactTo: to > ctx.compactRevision ? to : undefined, reason: `${revisions} revisions are kept` };
}
