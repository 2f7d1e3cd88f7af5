// CommonJS, so that NODE_PATH finds the packages that `make setup` installs outside the source tree.
const js = require('@eslint/js');
const globals = require('globals');

module.exports = [
  { ignores: ['vendor/'] },
  js.configs.recommended,
  { files: ['**/*.js'], languageOptions: { globals: globals.browser } },
  { files: ['*.cjs'], languageOptions: { globals: globals.commonjs } },
];
