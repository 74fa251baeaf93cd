// ESLint's recommended rules, for browser and Node.js code. scripts/lint.sh installs the imports.
import js from "@eslint/js";
import globals from "globals";

export default [js.configs.recommended, { languageOptions: { globals: { ...globals.browser, ...globals.node } } }];
