// A value in its forms: text, JSON, YAML and hex. Numbers and strings of JSON keep their spelling, and fields their order.

import { showLines, toHex, toText, visible } from './bytes.js';
import { Diff } from './diff.js';
import { kubernetesJson } from './kubernetes.js';
import { Notice, html } from './ui.js';

/** @typedef {import('./bytes.js').Bytes} Bytes */
/** @typedef {string | { isList: boolean, items: [string, Tree][] }} Tree a token, or items with their quoted names */

export const FORMS = { text: 'Text', json: 'JSON', yaml: 'YAML', hex: 'Hex' };
/** @typedef {keyof typeof FORMS} Form */

const DEPTH_MAX = 100;
/** JSON whose lines would have more levels of indentation in all is shown as it is stored. */
const INDENTS_MAX = 500_000;
const SECRET_NAME = /secret|passw|credential|(^|[^a-z])tokens?([^a-z]|$)|(private|api|access)[-_.]?key/i;
const SECRET_VALUE = /PRIVATE KEY-----|"kind":\s*"Secret"|(secret|password|passwd|token|api[-_]?key)"?\s*[:=]\s*"?[^\s"{[]/i;

/** Whether a value is hidden until asked for. It guards against a glance at the screen, and is no access control. */
export const isSecret = (/** @type {Bytes} */ key, /** @type {Bytes} */ value = '') =>
  SECRET_NAME.test(key) || SECRET_VALUE.test(value) || (value.startsWith('k8s\0') && value.slice(0, 32).includes('\x06Secret'));

/** @param {Bytes} value @returns {string | null} the value as JSON, if it is JSON or an object of Kubernetes */
export function jsonOf(value) {
  const text = kubernetesJson(value) ?? toText(value)?.replace(/^\ufeff/, '') ?? '';
  try {
    JSON.parse(text);
    return text;
  } catch {
    return null;
  }
}

/** @param {string} json valid JSON @returns {Tree | null} null if it is nested too deeply, or has too many items */
function treeOf(json) {
  const root = /** @type {Exclude<Tree, string>} */ ({ isList: true, items: [] });
  const open = [root];
  let name = '';
  for (let at = 0, indents = 0; at < json.length; ) {
    const start = at++;
    if (json[start] === '"') {
      while (json[at] !== '"') at += json[at] === '\\' ? 2 : 1;
      at++;
    } else while (/[\w.+-]/.test(json[start]) && /[\w.+-]/.test(json[at] ?? '')) at++;
    const token = json.slice(start, at);
    const parent = open[open.length - 1];
    if (token === '}' || token === ']') open.pop();
    else if (/^[\s,:]/.test(token)) continue;
    else if (!parent.isList && name === '') name = token;
    else {
      const item = token === '{' || token === '[' ? { isList: token === '[', items: [] } : token;
      parent.items.push([name, item]);
      name = '';
      indents += open.length;
      if (indents > INDENTS_MAX || (typeof item !== 'string' && open.push(item) > DEPTH_MAX)) return null;
    }
  }
  return root.items[0][1];
}

/** @param {Tree} tree @param {string} indent @returns {string} */
function asJson(tree, indent) {
  if (typeof tree === 'string') return tree;
  const [open, close] = tree.isList ? '[]' : '{}';
  const lines = tree.items.map(([name, item]) => `${indent}  ${name && `${name}: `}${asJson(item, `${indent}  `)}`);
  return lines.length === 0 ? open + close : `${open}\n${lines.join(',\n')}\n${indent}${close}`;
}

/** @param {Tree} tree @returns {string[]} lines */
function asYaml(tree) {
  // A string needs no quotes if no parser could take it for something else.
  const plain = (/** @type {string} */ token) =>
    /^"[a-z/][\w./-]*"$/i.test(token) && !/^"(true|false|null|yes|no|on|off|y|n)"$/i.test(token) ? token.slice(1, -1) : token;
  if (typeof tree === 'string') return [plain(tree)];
  if (tree.items.length === 0) return [tree.isList ? '[]' : '{}'];
  return tree.items.flatMap(([name, item]) => {
    const lines = asYaml(item);
    if (tree.isList) return lines.map((line, at) => (at === 0 ? '- ' : '  ') + line);
    const isInline = typeof item === 'string' || item.items.length === 0;
    return isInline ? [`${plain(name)}: ${lines[0]}`] : [`${plain(name)}:`, ...lines.map((line) => `  ${line}`)];
  });
}

/** @param {Bytes} value */
function asHex(value) {
  const lines = [];
  for (let at = 0; at < value.length; at += 16) {
    const part = value.slice(at, at + 16);
    lines.push(`${at.toString(16).padStart(6, '0')}  ${toHex(part, ' ').padEnd(47)}  ${part.replace(/[^ -~]/g, '.')}`);
  }
  return lines.join('\n');
}

/** Whether a value is UTF-8 without control characters, but for tabs and line ends. @param {Bytes} value */
export const isPlainText = (value) => !/[^\t\n\r -~\x80-\xff]/.test(value) && toText(value) !== null;

/** The forms that a value has, the most readable first. @param {Bytes} value @returns {Form[]} */
export function formsOf(value) {
  const json = jsonOf(value);
  if (json !== null && /^\s*[[{]/.test(json)) return isPlainText(value) ? ['json', 'yaml', 'text', 'hex'] : ['yaml', 'json', 'text', 'hex'];
  return isPlainText(value) ? ['text', 'hex'] : ['hex', 'text'];
}

/** A value as lines that are safe to show. @param {Bytes} value @param {Form} form */
export function linesOf(value, form) {
  if (form === 'hex') return asHex(value);
  const json = form === 'text' ? null : jsonOf(value);
  const tree = json === null ? null : treeOf(json);
  if (tree === null) return showLines(value);
  return visible(form === 'json' ? asJson(tree, '') : asYaml(tree).join('\n'), '\n');
}

/** The difference of two values, in the most readable form that shows one. @param {{ before: Bytes | null, after: Bytes | null }} props */
export function ValueDiff({ before, after }) {
  if (before === after) return html`<${Notice} title="No difference.">Both values have the same bytes.<//>`;
  const [first, second = first] = [after, before].flatMap((value) => (value === null ? [] : [formsOf(value)]));
  for (const form of first.filter((it) => second.includes(it) && (it !== 'text' || second[0] !== 'hex'))) {
    const [old, fresh] = [before, after].map((value) => (value === null ? null : linesOf(value, form)));
    if (old !== fresh) return html`<${Diff} before=${old} after=${fresh} />`;
  }
  return null;
}

/** Stands in for a secret. @param {{ onShow: () => void }} props */
export const Hidden = ({ onShow }) =>
  html`<p class="empty">This looks like a secret, so it is hidden. <button type="button" onClick=${onShow}>Show value</button></p>`;
