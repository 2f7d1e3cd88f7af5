// Search in keys and values. The member searches a part at a time, so leaving the page or pressing Stop ends its work.

import { asCallError, call, useLoad } from '../api.js';
import { fromWire, parse, show } from '../bytes.js';
import { count, plural } from '../format.js';
import { go } from '../route.js';
import { Empty, KeyLink, Notice, bind, html, sentence, submit } from '../ui.js';
import { isSecret } from '../value.js';
import { useEffect, useLayoutEffect, useRef, useState } from '../vendor/hooks.js';
import { KeysFrame } from './keys.js';

/** @typedef {import('../messages.js').Match} Match */
/** @typedef {{ matches: Match[], searched: number, keys: number, next?: string, isDone?: boolean, error?: Error }} Progress */

/** A search pauses after this many further matches. */
const PAGE_MATCHES = 100;

/** @param {import('../ui.js').ViewProps} props */
export function Search({ params: { prefix = '', text = '', only, exact } }) {
  const [typed, setTyped] = useState(show(text));
  const [round, setRound] = useState(0);
  const field = useRef(/** @type {HTMLElement | null} */ (null));
  // `useEffect` runs after the paint, and would undo what was typed until then.
  useLayoutEffect(() => field.current?.focus(), []);
  useLayoutEffect(() => setTyped(show(text)), [text]);
  const start = (changes = {}) => {
    if (parse(typed) === text) setRound(round + 1);
    go('search', { prefix, text: parse(typed), only, exact, ...changes });
  };
  const request = { prefix: btoa(prefix), text: btoa(text), in_values: !only, ignore_case: !exact };
  return html`<${KeysFrame} view="search" prefix=${prefix} />
    <section class="card">
      <form class="search" role="search" onSubmit=${submit(start)}>
        <div class="inline">
          <input ref=${field} type="search" aria-label="Text to search for" placeholder="Text to search for" ...${bind(typed, setTyped)} />
          <button class="primary">Search</button>
        </div>
        <label class="check"><input type="checkbox" checked=${!only} onChange=${() => start({ only: only ? '' : 'keys' })} /> Also in values</label>
        <label class="check"><input type="checkbox" checked=${Boolean(exact)} onChange=${() => start({ exact: exact ? '' : 'case' })} /> Match case</label>
      </form>
      ${text ? html`<${Results} key=${JSON.stringify([request, round])} request=${request} text=${text} />`
        : html`<${Empty}>Finds a text in all keys that you may read${prefix && ' below this prefix'}. Write any byte as \\xNN.<//>`}
    </section>`;
}

/** @param {{ request: { ignore_case: boolean }, text: string }} props */
function Results({ request, text }) {
  const [progress, setProgress] = useState(/** @type {Progress} */ ({ matches: [], searched: 0, keys: 0 }));
  const [isRunning, setRunning] = useState(true);
  useEffect(() => {
    const stop = new AbortController();
    (async () => {
      let now = /** @type {Progress} */ ({ ...progress, error: undefined });
      const goal = now.matches.length + PAGE_MATCHES;
      try {
        while (isRunning && !now.isDone && now.matches.length < goal) {
          const part = await call('Keys/Search', { ...request, start: now.next, limit: goal - now.matches.length }, { signal: stop.signal });
          const searched = now.searched + Number(part.searched_keys ?? 0);
          now = { matches: [...now.matches, ...(part.matches ?? [])], searched, keys: Number(part.keys ?? 0), next: part.next, isDone: !part.next };
          setProgress(now);
        }
      } catch (error) {
        if (!stop.signal.aborted) setProgress({ ...now, error: asCallError(error) });
      }
      if (!stop.signal.aborted) setRunning(false);
    })();
    return () => stop.abort();
  }, [isRunning]);
  const { matches, searched, keys, isDone, error } = progress;
  const found = `${count(matches.length)} ${matches.length === 1 ? 'match' : 'matches'}`;
  return html`
    <div class="progress" role="status">
      <span>${isDone ? `${found} in ${plural(searched, 'key')}` : `${isRunning ? 'Searching' : 'Paused'}: ${found} in ${count(searched)} of ${plural(keys, 'key')}`}</span>
      ${!isDone && html`<progress max=${Math.max(1, keys)} value=${searched} /><button onClick=${() => setRunning(!isRunning)}>${isRunning ? 'Stop' : 'Continue'}</button>`}
    </div>
    ${error && html`<${Notice} tone="critical" title="The search is incomplete.">${sentence(error.message)}<//>`}
    ${isDone && matches.length === 0 && html`<${Empty}>Nothing matches.<//>`}
    <ul class="matches">${matches.map((match) => html`<li><${KeyLink} name=${fromWire(match.key)} />
      ${match.excerpt && html`<${Excerpt} match=${match} text=${text} ignoresCase=${request.ignore_case} />`}</li>`)}</ul>`;
}

/** @param {{ match: Match, text: string, ignoresCase: boolean }} props */
function Excerpt({ match, text, ignoresCase }) {
  const excerpt = fromWire(match.excerpt);
  // The key's page judges the whole value, and an excerpt may lack what gives a secret away.
  const { data: hidden = 'The value matches.' } = useLoad(async (signal) => {
    const value = fromWire((await call('KV/Range', { key: match.key }, { signal })).kvs?.[0].value);
    if (isSecret(fromWire(match.key), value)) return 'The value matches. It looks like a secret, so it is hidden.';
    return value.includes(excerpt) ? '' : 'The value matched, and has changed since.';
  }, [match.key]);
  if (hidden) return html`<small class="muted">${hidden}</small>`;
  const fold = (/** @type {string} */ bytes) => (ignoresCase ? bytes.replace(/[A-Z]/g, (letter) => letter.toLowerCase()) : bytes);
  const at = fold(excerpt).indexOf(fold(text));
  // Around the match, a dot stands for bytes that are no text. As escapes they would drown it.
  const [before, after] = [excerpt.slice(0, at), excerpt.slice(at + text.length)].map((part) => show(part).replace(/(\\x[0-9a-f]{2})+/g, '·'));
  return html`<small class="key muted">${before}<mark>${show(excerpt.slice(at, at + text.length))}</mark>${after}</small>`;
}
