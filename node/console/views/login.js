// The login form, for etcd's users.

import { logIn, useAction } from '../api.js';
import { visible } from '../bytes.js';
import { Notice, bind, html, submit } from '../ui.js';
import { useLayoutEffect, useRef, useState } from '../vendor/hooks.js';

/** @param {{ expiredUser?: string, onLogin: () => void }} props */
export function Login({ expiredUser, onLogin }) {
  const [name, setName] = useState(expiredUser ?? '');
  const [password, setPassword] = useState('');
  const { isBusy, error, run } = useAction();
  const first = useRef(/** @type {HTMLElement | null} */ (null));
  useLayoutEffect(() => {
    // A modal dialog of the page behind would keep the form from getting input.
    document.querySelector('dialog')?.close();
    first.current?.focus();
  }, []);
  return html`<form class="card login" onSubmit=${submit(() => run(() => logIn(name, password).then(onLogin)))}>
    <h1>Log in</h1>
    <p class="muted">${expiredUser ? 'Your login has expired.' : 'This cluster has authentication on. You will see what your user may read.'}</p>
    <label>User <input ref=${first} required autocomplete="username" ...${bind(name, setName)} /></label>
    <label>Password <input type="password" autocomplete="current-password" ...${bind(password, setPassword)} /></label>
    ${error && html`<${Notice} tone="critical" title="Not logged in:">${visible(error.message)}<//>`}
    <button class="primary" aria-busy=${isBusy}>Log in</button>
  </form>`;
}
