// Paths are relative to the top of the repository.

import js from '@eslint/js';
import globals from 'globals';

export default [
  js.configs.recommended,
  {
    // Tests and benchmarks also contain functions that run in the browser.
    languageOptions: { globals: globals.browser },
    rules: { eqeqeq: ['error', 'smart'], 'no-var': 'error', 'prefer-const': 'error' },
  },
  {
    // Everything but the web console runs in Node.js.
    ignores: ['crates/**/src/**'],
    languageOptions: { globals: globals.node },
  },
];
