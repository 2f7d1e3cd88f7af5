// Every view has a URL: #/VIEW?NAME=BYTES. Values are percent-encoded bytes, since a key need not be text.

import { fromText, toHex } from './bytes.js';

/** @typedef {Record<string, string | undefined>} Params */

/** Sent at once by `go` and `replace`. `hashchange` comes later, and a render before it would reset a control to the old URL. */
export const NAVIGATED = 'kuorum-navigated';

/** @param {string} view @param {Params} [params] */
export function href(view, params = {}) {
  const encode = (/** @type {string} */ bytes) => bytes.replace(/[^\w/.~:-]/g, (byte) => `%${toHex(byte)}`);
  const pairs = Object.entries(params).flatMap(([name, value]) => (value ? [`${name}=${encode(value)}`] : []));
  return `#/${view}${pairs.length > 0 ? '?' : ''}${pairs.join('&')}`;
}

/** @param {string} view @param {Params} [params] */
export function go(view, params) {
  location.hash = href(view, params);
  dispatchEvent(new Event(NAVIGATED));
}

/** Like `go`, without a new entry in the browser's history. @param {string} view @param {Params} [params] */
export function replace(view, params) {
  location.replace(href(view, params));
  dispatchEvent(new Event(NAVIGATED));
}

/** @returns {{ view: string, params: Params }} */
export function currentRoute() {
  const [, view = '', query = ''] = /^#\/([^?]*)\??(.*)$/s.exec(location.hash) ?? [];
  const decode = (/** @type {string} */ text) =>
    fromText(text).replace(/%([0-9a-f]{2})/gi, (_, pair) => String.fromCharCode(parseInt(pair, 16)));
  const pairs = [...query.matchAll(/([a-z]+)=([^&]*)/g)].map(([, name, value]) => [name, decode(value)]);
  return { view, params: Object.fromEntries(pairs) };
}
