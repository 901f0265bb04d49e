// Resolves a name in Node.js and prints its IPv4 addresses. `lookup` uses the C library, and
// `resolve` uses c-ares.
const [way, name] = process.argv.slice(2);
const dns = require("dns").promises;
const found = way === "lookup" ? dns.lookup(name, { all: true, family: 4 }) : dns.resolve4(name);
found.then(
  (addresses) => addresses.forEach((one) => console.log(one.address ?? one)),
  (error) => {
    console.error(error.code);
    process.exitCode = 1;
  },
);
