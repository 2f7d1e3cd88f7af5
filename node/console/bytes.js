// Keys and values are bytes. The console holds them in strings with one character for each byte, as atob and btoa do, so that
// they compare and slice in key order. Nothing of them reaches the page but through `show` or `showLines`.

/** @typedef {string} Bytes */

const decoder = new TextDecoder('utf-8', { fatal: true, ignoreBOM: true });
/** Control characters, bidi controls and others without a glyph. */
const INVISIBLE = /[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;
/** A run of ASCII, a possible UTF-8 sequence, or any other byte. */
const SEQUENCE = /[^\x80-\xff]+|[\xc2-\xdf][\x80-\xbf]|[\xe0-\xef][\x80-\xbf]{2}|[\xf0-\xf4][\x80-\xbf]{3}|[^]/g;
/** Arguments of one function call. Engines allow some ten thousands. */
const CHUNK_BYTES = 8192;

/** @param {string} [base64] @returns {Bytes} */
export const fromWire = (base64) => atob(base64 ?? '');

/** @param {Uint8Array} array @returns {Bytes} */
export function fromArray(array) {
  let bytes = '';
  for (let at = 0; at < array.length; at += CHUNK_BYTES) bytes += String.fromCharCode(...array.subarray(at, at + CHUNK_BYTES));
  return bytes;
}

/** @param {string} text @returns {Bytes} */
export const fromText = (text) => fromArray(new TextEncoder().encode(text));

/** @param {Bytes} bytes @returns {string | null} null unless the bytes are UTF-8 */
export function toText(bytes) {
  if (!/[\x80-\xff]/.test(bytes)) return bytes;
  const array = new Uint8Array(bytes.length);
  for (let at = 0; at < bytes.length; at++) array[at] = bytes.charCodeAt(at);
  try {
    return decoder.decode(array);
  } catch {
    return null;
  }
}

/** @param {Bytes} bytes @param {string} [separator] */
export const toHex = (bytes, separator = '') => Array.from(bytes, (byte) => byte.charCodeAt(0).toString(16).padStart(2, '0')).join(separator);

/** @param {string} text pairs of digits, with any white space @returns {Bytes | null} */
export function fromHex(text) {
  const digits = text.replace(/\s/g, '');
  if (digits.length % 2 === 1 || /[^0-9a-f]/i.test(digits)) return null;
  return digits.replace(/../g, (pair) => String.fromCharCode(parseInt(pair, 16)));
}

/** @param {Bytes} bytes */
const escapeAll = (bytes) => `\\x${toHex(bytes, '\\x')}`;

/**
 * Makes invisible characters visible, as \xNN.
 * @param {string} [text] @param {string} [kept] characters that stay as they are
 */
export const visible = (text = '', kept = '') =>
  text.replace(INVISIBLE, (character) => (kept.includes(character) ? character : escapeAll(fromText(character))));

/** @param {Bytes} bytes @param {string} kept */
function escaped(bytes, kept) {
  const text = toText(bytes) ?? bytes.replace(SEQUENCE, (part) => toText(part) ?? escapeAll(part));
  return visible(text, kept);
}

/** A key as one line. No two keys look alike, and `parse` reads it back. @param {Bytes} bytes */
export const show = (bytes) => escaped(bytes.replace(/\\(?=x[0-9a-fA-F]{2})/g, '\\x5c'), '');

/** A value, with its lines and tabs. @param {Bytes} bytes */
export const showLines = (bytes) => escaped(bytes, '\n\t');

/** Reads what a user has typed: text, with \xNN for any byte. @param {string} text @returns {Bytes} */
export const parse = (text) => fromText(text).replace(/\\x([0-9a-fA-F]{2})/g, (_, pair) => String.fromCharCode(parseInt(pair, 16)));

/** The range of all keys with a prefix, with etcd's meaning of one zero byte. @param {Bytes} prefix @returns {[Bytes, Bytes]} */
export function rangeOf(prefix) {
  let length = prefix.length;
  while (length > 0 && prefix[length - 1] === '\xff') length--;
  const end = length === 0 ? '\0' : prefix.slice(0, length - 1) + String.fromCharCode(prefix.charCodeAt(length - 1) + 1);
  return [prefix || '\0', end];
}

/** The prefixes above a key, the shortest first. A leading slash ends no level. @param {Bytes} key @returns {Bytes[]} */
export function parentsOf(key) {
  const parents = [];
  for (let at = key.indexOf('/', 1); at > 0 && at < key.length - 1; at = key.indexOf('/', at + 1)) parents.push(key.slice(0, at + 1));
  return parents;
}
