// Tries to leave state for the next call. It reports what it finds, and then runs the value of the first operation.
let calls = 0;
const counter = ((count) => () => ++count)(0);
const numbers = (function* () {
  for (let number = 0; ; number++) yield number;
})();
class Vault {
  static #opened = 0;
  static open() { return ++Vault.#opened; }
}
const weak = new WeakMap();
const kept = {
  list: Array.from({ length: 100 }, (_, index) => 100 - index),
  // Larger than the card table covers, so that distant lines share a card.
  large: new Uint8Array(1_100_000),
  floats: Float64Array.from({ length: 100 }, (_, index) => 100 - index),
  view: new DataView(new ArrayBuffer(256)),
  map: new Map([[1, {}], [2, {}]]),
  set: new Set([1, 2, 3]),
  date: new Date(0),
  pattern: /\d/g,
};

/** Calls one method of each kept object, with several lists of arguments. */
function sweep(index) {
  for (const object of [kept.list, kept.floats, kept.view, kept.map, kept.set, kept.date, kept.pattern]) {
    const prototype = Object.getPrototypeOf(object === kept.floats ? Float64Array.prototype : object);
    const method = Object.values(Object.getOwnPropertyDescriptors(prototype))[index]?.value;
    for (const values of [[], [1], [61, 7], [2, 40, 90], [(first) => first], [[5, 6], 63]]) {
      try {
        method.apply(object, values);
      } catch {
        // It is no method, or does not take them.
      }
    }
  }
}

export function check(request, config) {
  const { ops } = request;
  const found = JSON.stringify([
    ++calls, counter(), numbers.next().value, Vault.open(), weak.has(kept), kept.list[0], kept.large[1_099_999],
    kept.map.size, kept.pattern.lastIndex, Object.keys(config), Object.keys(request), Object.keys(ops[0]).length,
    ops.length, request.roles.length, 'leaked' in ops[0], 'leaked' in globalThis, typeof kuorum.get,
    Object.isFrozen(ops), typeof sweep,
  ]);
  eval(ops[0].text());
  return { warn: found };
}
