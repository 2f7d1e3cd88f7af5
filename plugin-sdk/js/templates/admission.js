export const defaults = { value_bytes_max: 1024 };

/** @type {kuorum.Check<typeof defaults>} */
export function check({ ops }, config) {
  if (ops.some((op) => op.type === 'put' && op.valueBytes > config.value_bytes_max)) {
    return { deny: `a value is longer than ${config.value_bytes_max} bytes` };
  }
}
