// ESLint's recommended rules, for .ci/lint-scripts. Code under src/ runs in a browser. Other code runs in Node.js, and
// browser tests also contain functions that run in the page.
const js = require("@eslint/js");
const globals = require("globals");

module.exports = [
  js.configs.recommended,
  { files: ["src/**", "tests/browser/**"], languageOptions: { globals: globals.browser } },
  { ignores: ["src/**"], languageOptions: { globals: globals.node } },
];
