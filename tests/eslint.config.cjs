// ESLint's recommended rules, for tests/lint-scripts. The dashboard runs in a browser, and all other JavaScript in Node.js.
"use strict";

const js = require("@eslint/js");
const globals = require("globals");

const browser = ["manager/dashboard/web/**"];

module.exports = [
  js.configs.recommended,
  { files: browser, languageOptions: { globals: globals.browser } },
  { ignores: browser, languageOptions: { globals: globals.node } },
];
