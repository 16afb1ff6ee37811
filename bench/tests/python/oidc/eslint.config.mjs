import js from "@eslint/js";

// tsc checks the console's names against the browser's types.
export default [js.configs.recommended, { files: ["**/console.js"], rules: { "no-undef": "off" } }];
