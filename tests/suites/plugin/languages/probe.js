/* kuorum
name = "probe"
kind = "admission"
kv_read = ["/limits/"]
admission.match = [{ ops = ["put", "plain-delete"], prefix = "/" }]
*/
let calls = 0;
const kept = new Map([['first', 'x'.repeat(10_000)]]);
const recurse = (depth) => recurse(depth + 1) + 1;

export function check(request, config) {
  const [op] = request.ops;
  switch (op.key) {
    case '/panic':
      throw new Error('boom');
    case '/loop':
      for (;;);
    case '/memory':
      for (;;) kept.set(kept.size, new Uint8Array(1 << 20));
    case '/recursion':
      return recurse(0);
    case '/flood':
      for (;;) console.log('flood');
    case '/block':
      return setTimeout(() => {}, 3_600_000);
    case '/wasi':
      console.log('hello from the plugin');
      return { warn: `${Date.now()} ${globalThis.std === undefined}` };
    case '/host':
      kuorum.count('calls', 1);
      return { warn: `${kuorum.get('/limits/a').value} ${op.text().length}` };
    case '/local': {
      const { year, month, day, hour, minute, second, weekday, offsetS } = kuorum.localTime(op.text());
      return { warn: [year, month, day, hour, minute, second, weekday, offsetS].join(' ') };
    }
    case '/within':
      return { warn: `${kuorum.within(op.text())}` };
    case '/backup': {
      const backup = kuorum.lastVerifiedBackup();
      return { warn: backup ? `${backup.revision} ${backup.takenMs} ${backup.ageMs}` : 'none' };
    }
    case '/touches':
      return { warn: request.ops.slice(1).map((other) => other.touches(op.text())).join(' ') };
    case '/request': {
      const { ctx, user, roles, certCn, peer, conditional, space, ops } = request;
      const show = (op) => (op.type === 'put' ? [op.key, op.valueBytes, op.lease, op.prevKv] : [op.key, op.rangeEnd]);
      const fields = [Object.values(ctx).slice(0, -1), user, roles, certCn, peer, conditional, Object.values(space)];
      return { warn: [...fields, ...ops.map(show)].flat().join(' ') };
    }
    case '/state':
      Object.prototype.seen = (request.seen ?? 0) + 1;
      return { deny: `${++calls} ${request.seen} ${kept.delete('first')} ${delete globalThis.kuorum.get}` };
    case '/eval':
      return eval(op.text());
    case '/range':
      return { deny: `${kuorum.deleteImpact({ keys: 0 }, op).keys} keys, ${config.large}` };
  }
}
