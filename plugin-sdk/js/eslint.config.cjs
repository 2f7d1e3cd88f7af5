// CommonJS, so that NODE_PATH finds the packages that `make setup` installs outside the source tree.
module.exports = [
  require('@eslint/js').configs.recommended,
  { languageOptions: { globals: { console: 'readonly', kuorum: 'readonly', setTimeout: 'readonly' } } },
];
