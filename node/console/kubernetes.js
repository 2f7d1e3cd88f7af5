// Reads the objects that Kubernetes stores in protobuf. The envelope and the metadata are the same for all kinds. The other fields
// need each kind's schema, so they are shown by their numbers.

import { toHex, toText } from './bytes.js';

/** @typedef {import('./bytes.js').Bytes} Bytes */
/** @typedef {[number, Bytes | bigint][]} Fields */

const MAGIC = 'k8s\0';
const DEPTH_MAX = 24;

/** @param {Bytes} bytes @returns {Fields | null} null unless the bytes are a message */
function fieldsOf(bytes) {
  let at = 0;
  const varint = () => {
    for (let value = 0n, shift = 0n; at < bytes.length && shift < 70n; shift += 7n) {
      const byte = bytes.charCodeAt(at++);
      value |= BigInt(byte & 0x7f) << shift;
      if (byte < 0x80) return value;
    }
    return null;
  };
  const fields = /** @type {Fields} */ ([]);
  while (at < bytes.length) {
    const tag = Number(varint() ?? 0);
    const type = tag % 8;
    const value = type === 0 || type === 2 ? varint() : ({ 1: 8n, 5: 4n }[type] ?? null);
    if (tag < 8 || value === null || (type !== 0 && value > bytes.length - at)) return null;
    fields.push([Math.floor(tag / 8), type === 0 ? BigInt.asIntN(64, value) : bytes.slice(at, (at += Number(value)))]);
  }
  return fields;
}

/** @param {Fields} fields @param {number} wanted */
const all = (fields, wanted) => fields.flatMap(([field, value]) => (field === wanted && typeof value === 'string' ? [value] : []));
/** @param {Fields} fields @param {number} wanted */
const message = (fields, wanted) => fieldsOf(all(fields, wanted)[0] ?? '') ?? [];
/** @param {Bytes} bytes */
const asText = (bytes) => toText(bytes) ?? `0x${toHex(bytes)}`;
/** @param {Fields} fields @param {number} wanted */
const text = (fields, wanted) => asText(all(fields, wanted)[0] ?? '') || undefined;
/** @param {Fields} fields @param {number} wanted */
const integer = (fields, wanted) => Number(fields.find(([field]) => field === wanted)?.[1] ?? 0) || undefined;
/** @template T @param {T[]} list */
const unlessEmpty = (list) => (list.length > 0 ? list : undefined);

/** @param {Fields} meta the fields of an ObjectMeta */
function metadataOf(meta) {
  const messages = (/** @type {number} */ field) => unlessEmpty(all(meta, field).map((bytes) => fieldsOf(bytes) ?? []));
  const map = (/** @type {number} */ field) => {
    const pairs = messages(field)?.map((pair) => [text(pair, 1), text(pair, 2) ?? '']);
    return pairs && Object.fromEntries(pairs);
  };
  const time = (/** @type {number} */ field) => new Date((integer(message(meta, field), 1) ?? NaN) * 1000).toJSON()?.replace('.000', '');
  return {
    name: text(meta, 1),
    generateName: text(meta, 2),
    namespace: text(meta, 3),
    uid: text(meta, 5),
    generation: integer(meta, 7),
    creationTimestamp: time(8),
    deletionTimestamp: time(9),
    labels: map(11),
    annotations: map(12),
    ownerReferences: messages(13)?.map((owner) => ({ apiVersion: text(owner, 5), kind: text(owner, 1), name: text(owner, 3), uid: text(owner, 4) })),
    finalizers: unlessEmpty(all(meta, 14).map(asText)),
    managedFields: messages(17)?.map((entry) => ({ manager: text(entry, 1), operation: text(entry, 2), subresource: text(entry, 8) })),
  };
}

/** Fields without a schema. Printable bytes are taken for text, and others for a message. @param {Fields} fields @param {number} depth */
function numbered(fields, depth) {
  const values = /** @type {Record<string, unknown[]>} */ ({});
  for (const [field, value] of fields) {
    if (value === '' || value === 0n) continue;
    const nested = typeof value === 'string' && depth < DEPTH_MAX && /[^ -~\x80-\xff]/.test(value) && fieldsOf(value);
    const scalar = () => (typeof value === 'string' ? asText(value) : Number.isSafeInteger(Number(value)) ? Number(value) : String(value));
    (values[`#${field}`] ??= []).push(nested ? numbered(nested, depth + 1) : scalar());
  }
  return Object.fromEntries(Object.entries(values).map(([name, list]) => [name, list.length === 1 ? list[0] : list]));
}

/** The object as JSON. null unless the value is one. @param {Bytes} value */
export function kubernetesJson(value) {
  const envelope = value.startsWith(MAGIC) && fieldsOf(value.slice(MAGIC.length));
  if (!envelope) return null;
  const [type, object] = [message(envelope, 1), message(envelope, 2)];
  const rest = numbered(object.filter(([field]) => field !== 1), 0);
  return JSON.stringify({ apiVersion: text(type, 1), kind: text(type, 2), metadata: metadataOf(message(object, 1)), ...rest });
}

/** The provider with which the API server has encrypted a value, if it has. @param {Bytes} value */
export const encryptionOf = (value) => /^k8s:enc:(\w+):/.exec(value)?.[1];
