// Calls to the member, and the hooks that views make them with. The login token is kept in memory only.

import { useEffect, useRef, useState } from './vendor/hooks.js';

/** @typedef {import('./messages.js').Responses} Responses */
/** @typedef {{ signal?: AbortSignal, timeoutMs?: number }} CallOptions */
/** @template T @typedef {{ data?: T, error?: CallError, reload: () => void }} Loaded */

/** Longer than the member's own request timeout. */
const TIMEOUT_MS = 15_000;
const RETRY_MS = 2_000;
/** The secret of `kuorum console`. It is useless once that command has ended, and must survive a reload of its tab. */
const SESSION = 'kuorum-session';
const CODE = { unknown: 2, notFound: 5, denied: 7, unimplemented: 12, unavailable: 14, unauthenticated: 16 };

let token = '';
let isStalled = false;

export class CallError extends Error {
  /** @param {string} message @param {number} code gRPC's @param {boolean} [isDisconnected] no answer came */
  constructor(message, code, isDisconnected = false) {
    super(message.replace(/^(etcdserver|kuorum): /, '').replace(/^rpc not supported for learner$/, 'this member is a learner; open the console of a voter'));
    this.isDisconnected = isDisconnected;
    /** The request may have been carried out, and may work when it is repeated. */
    this.isUnavailable = code === CODE.unavailable;
    this.isDenied = code === CODE.denied;
    /** The member's build is older than the page, as behind a load balancer or `kuorum console`. */
    this.isUnknownCall = code === CODE.unimplemented || (code === CODE.notFound && message === 'the console has no such call');
    this.isCompacted = message === 'etcdserver: mvcc: required revision has been compacted';
    this.isStale = message === 'etcdserver: revision of auth store is old';
    this.needsLogin = code === CODE.unauthenticated || this.isStale;
  }
}

/** @param {unknown} error @returns {CallError} */
export const asCallError = (error) =>
  error instanceof CallError ? error : new CallError(error instanceof Error ? error.message : String(error), CODE.unknown);

const disconnected = () => new CallError('the member does not answer', CODE.unavailable, true);

/** @param {string} name @param {object[]} requests @param {AbortSignal} signal */
async function post(name, requests, signal) {
  const session = sessionStorage.getItem(SESSION);
  const headers = {
    'content-type': 'application/json',
    ...(token && { authorization: token }),
    ...(session && { 'x-kuorum-session': session }),
    // Without this, a watch on a member that is cut off would stay silent.
    ...(name === 'Watch/Watch' && { 'grpc-metadata-hasleader': 'true' }),
  };
  const body = requests.map((request) => JSON.stringify(request)).join('\n');
  const response = await fetch(`api/${name}`, { method: 'POST', headers, body, signal });
  if (response.ok) return response;
  const text = (await response.text()).trim();
  if (response.headers.get('content-type') !== 'application/json') {
    // A reverse proxy answers with 502 to 504 for a member that is down.
    throw response.status > 501 ? disconnected() : new CallError(text.slice(0, 300), CODE.unknown);
  }
  const parsed = JSON.parse(text);
  // In a stream's error, `error` has the fields. In any other, it repeats the message.
  const { message, code } = typeof parsed.error === 'object' ? parsed.error : parsed;
  throw new CallError(message ?? 'the call failed', code);
}

/**
 * @template {keyof Responses} N
 * @param {N} name @param {object | object[]} [request] several for an upload @param {CallOptions} [options]
 * @returns {Promise<Responses[N]>}
 */
export async function call(name, request = {}, { signal, timeoutMs = TIMEOUT_MS } = {}) {
  const until = AbortSignal.any([AbortSignal.timeout(timeoutMs), ...(signal ? [signal] : [])]);
  const once = async () => (await post(name, [request].flat(), until)).json();
  try {
    // Users have changed during the call, which was refused. A simple token still works.
    return await once().catch((error) => (error.isStale ? once() : Promise.reject(error)));
  } catch (error) {
    throw error instanceof CallError ? error : disconnected();
  }
}

/** @param {boolean} isNow whether the member lacks a leader, or the cluster is stalled */
export const noteStalled = (isNow) => void (isStalled = isNow);

/**
 * Reads keys to show them. Without a quorum it reads the member's own copy, and says so. No write may be based on the result.
 * @template {'Keys/Children' | 'KV/Range'} N
 * @param {N} name @param {object} request @param {AbortSignal} signal
 */
export async function browse(name, request, signal) {
  const mayBeStale = isStalled;
  return { ...(await call(name, { ...request, serializable: mayBeStale }, { signal })), mayBeStale };
}

/**
 * @template {keyof Responses} N
 * @param {N} name @param {object[]} requests @param {AbortSignal} signal
 * @returns {AsyncGenerator<Responses[N]>}
 */
export async function* stream(name, requests, signal) {
  try {
    const reader = (await post(name, requests, signal)).body?.pipeThrough(new TextDecoderStream()).getReader();
    let rest = '';
    for (let read = await reader?.read(); read && !read.done; read = await reader?.read()) {
      const lines = read.value.split('\n');
      lines[0] = rest + lines[0];
      rest = lines.pop() ?? '';
      for (const { result, error } of lines.map((line) => JSON.parse(line))) {
        if (error) throw new CallError(error.message, error.code);
        yield result;
      }
    }
  } catch (error) {
    throw error instanceof CallError ? error : disconnected();
  }
}

/** @param {string} name @param {string} password */
export async function logIn(name, password) {
  token = '';
  token = (await call('Auth/Authenticate', { name, password })).token;
}

/** Exchanges the link that `kuorum console` has printed for its secret. If that fails, the next call says what to do. */
export async function redeemLink() {
  const link = /^#link=(\w+)$/.exec(location.hash)?.[1];
  if (!link) return;
  history.replaceState(null, '', '#/');
  const before = sessionStorage.getItem(SESSION) ?? '';
  sessionStorage.setItem(SESSION, link);
  sessionStorage.setItem(SESSION, (await call('session').catch(() => ({ session: before }))).session);
}

export const isProxied = () => Boolean(sessionStorage.getItem(SESSION));

/** Resolves after a time, or at once when the signal aborts. @param {number} ms @param {AbortSignal} signal */
const pause = (ms, signal) =>
  new Promise((resolve) => {
    const end = () => {
      clearTimeout(timer);
      signal.removeEventListener('abort', end);
      resolve(undefined);
    };
    const timer = setTimeout(end, ms);
    signal.addEventListener('abort', end);
  });

/**
 * Loads something, and again at an interval while the tab is shown. Without an interval, only a failed load is repeated.
 * After an error the last data stay, unless the user may no longer see them.
 * @template T
 * @param {(signal: AbortSignal) => Promise<T>} load @param {unknown[]} inputs @param {number} [intervalMs]
 * @returns {Loaded<T>}
 */
export function useLoad(load, inputs, intervalMs = 0) {
  const id = JSON.stringify(inputs);
  const [state, setState] = useState(/** @type {{ id?: string, data?: T, error?: CallError }} */ ({}));
  const [round, setRound] = useState(0);
  useEffect(() => {
    const stop = new AbortController();
    const { signal } = stop;
    (async () => {
      for (let isFirst = true; !signal.aborted; isFirst = false) {
        try {
          if (isFirst || !document.hidden) {
            const data = await load(signal);
            if (!signal.aborted) setState({ id, data });
            if (intervalMs === 0) return;
          }
        } catch (thrown) {
          const error = asCallError(thrown);
          const keeps = !error.isDenied;
          if (!signal.aborted) setState((last) => ({ id, error, data: keeps && last.id === id ? last.data : undefined }));
          if (intervalMs === 0 && !error.isUnavailable && !error.needsLogin) return;
        }
        await pause(intervalMs || RETRY_MS, signal);
      }
    })();
    return () => stop.abort();
  }, [id, round]);
  return { ...(state.id === id ? state : {}), reload: () => setRound((last) => last + 1) };
}

/**
 * @template {keyof Responses} N
 * @param {N} name @param {object} request @param {number} [intervalMs]
 */
export const useCall = (name, request, intervalMs) => useLoad((signal) => call(name, request, { signal }), [name, request], intervalMs);

/**
 * @template {'Keys/Children' | 'KV/Range'} N
 * @param {N} name @param {object} request @param {number} intervalMs
 */
export const useBrowse = (name, request, intervalMs) => useLoad((signal) => browse(name, request, signal), [name, request], intervalMs);

/**
 * Follows a stream, and opens it again after an interruption. Returns the error that it currently has.
 * @template {keyof Responses} N
 * @param {N} name @param {() => object[]} requests @param {(message: Responses[N]) => void} receive may throw, to end the stream
 * @param {boolean} isOn
 */
export function useStream(name, requests, receive, isOn) {
  const [error, setError] = useState(/** @type {CallError | undefined} */ (undefined));
  const latest = useRef({ requests, receive });
  latest.current = { requests, receive };
  useEffect(() => {
    const stop = new AbortController();
    (async () => {
      while (isOn && !stop.signal.aborted) {
        // A stream may be silent from its start, so one that has not failed for a short time counts as open.
        const opened = setTimeout(() => setError(undefined), RETRY_MS / 2);
        try {
          for await (const message of stream(name, latest.current.requests(), stop.signal)) latest.current.receive(message);
          throw disconnected();
        } catch (thrown) {
          clearTimeout(opened);
          const failure = asCallError(thrown);
          if (!stop.signal.aborted) setError(failure);
          if (!failure.isUnavailable && !failure.needsLogin) stop.abort();
        }
        await pause(RETRY_MS, stop.signal);
      }
    })();
    return () => stop.abort();
  }, [name, isOn]);
  return isOn ? error : undefined;
}

/** Runs what a button does, one run at a time, and keeps its error. */
export function useAction() {
  const [state, setState] = useState(/** @type {{ isBusy?: boolean, error?: CallError }} */ ({}));
  const isRunning = useRef(false);
  const run = async (/** @type {() => Promise<unknown>} */ action) => {
    if (isRunning.current) return;
    isRunning.current = true;
    setState({ isBusy: true });
    setState(await action().then(() => ({}), (error) => ({ error: asCallError(error) })));
    isRunning.current = false;
  };
  return { ...state, run };
}
