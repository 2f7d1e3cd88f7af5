export const defaults = { percent: 90 };

/** @param {typeof defaults} config */
export function configure({ percent }) {
  if (percent < 1 || percent > 100) throw new RangeError('percent must be from 1 to 100');
}

/** @type {kuorum.Evaluate<typeof defaults>} */
export function evaluate({ members, quotaBytes }, { percent }) {
  const fullest = members.reduce((most, { dbBytes }) => (dbBytes > most ? dbBytes : most), 0n);
  const isFull = quotaBytes > 0n && fullest * 100n >= quotaBytes * BigInt(percent);
  return { alarm: isFull ? 'nospace' : 'none', nextCallInMs: 10_000, reason: `the fullest member has ${fullest} bytes` };
}
