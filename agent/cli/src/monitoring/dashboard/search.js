// The search box. Each word must match a field of an object, in the way that suits the field.

/** A shorter word could be a name that happens to be hexadecimal. */
const MIN_ID_PREFIX = 6;

/** Returns whether `word`, such as `80` or `80/tcp`, is one of the `count` ports that start at `port` or at `target`. */
function hasPort({ port, target, count = 1, protocol }, word) {
  const [number, wanted = protocol] = word.split("/");
  return /^\d+$/.test(number) && wanted === protocol && [port, target].some((first) => first <= number && number < first + count);
}

/** Returns whether `word` is the label's key, its value, `KEY=` or `KEY=VALUE`. */
const hasLabel = ([key, value], word) => [key, value, `${key}=`, `${key}=${value}`].some((text) => text.toLowerCase() === word);

/** A part of an address matches any that contains it, but 10.0.0.1 does not match 10.0.0.12. */
function hasAddress(address, word) {
  if (/^\d+(\.\d+){3}$/.test(word)) return address.split(/[^\d.]/).includes(word);
  return /[.:]/.test(word) && address.includes(word);
}

function hasWord({ id = "", names = [], addresses = [], ports = [], labels = [] }, word) {
  return (!word.includes("=") && names.some((name) => name?.toLowerCase().includes(word)))
    || addresses.some((address) => address && hasAddress(address, word))
    || ports.some((port) => hasPort(port, word))
    || labels.some((own) => Object.entries(own ?? {}).some((label) => hasLabel(label, word)))
    || (word.length >= MIN_ID_PREFIX && id.startsWith(word));
}

const addressesOf = (ports) => ports.flatMap(({ host_ip, allow_from = [] }) => [host_ip, ...allow_from]);

/** Returns a predicate for each kind of object, and the search's `text`, which is empty if all match. */
export function searchFor(input) {
  const words = input.toLowerCase().split(/\s+/).filter(Boolean);
  const matches = (fields) => words.every((word) => hasWord(fields, word));
  return {
    text: words.join(" "),
    host: ({ id, name, address, vtep }) => matches({ id, names: [name], addresses: [address, vtep] }),
    network: ({ id, name, pools = [], labels }) => matches({ id, labels: [labels], names: [name], addresses: pools.map((pool) => pool.subnet) }),
    container: ({ id, name, aliases, qualified_name, network, node, addresses, mac, labels, ports, backends }) => {
      const published = [...(ports?.own ?? []), ...backends.flatMap(({ service }) => service.published)];
      const names = [name, ...aliases, qualified_name, network, node];
      return matches({ id, names, labels: [labels], addresses: [...addresses, mac, ...addressesOf(published)], ports: published });
    },
    service: ({ name, network, projects, backends, vips, ports, published, labels }) => matches({
      labels: [labels],
      names: [name, network, ...projects, ...backends.flatMap((backend) => [backend.name, backend.node])],
      addresses: [...vips, ...addressesOf(published)],
      ports: [...published, ...ports],
    }),
    dependency: ({ network, from, to, verdict, policies, flows, publications = [] }) => {
      const ends = flows.flatMap(({ source, destination }) => [source, destination]).filter(Boolean);
      const endpoints = [...from.endpoints, ...to.endpoints];
      return matches({
        names: [network, from.label, to.label, verdict, ...policies, ...[...ends, ...endpoints].map(({ name }) => name)],
        addresses: [...ends.map(({ address }) => address), ...addressesOf(publications)],
        ports: [...publications, ...flows.map(({ number, protocol }) => ({ port: number, protocol }))],
        labels: endpoints.map(({ labels }) => labels),
      });
    },
    policy: ({ name, network, action, from, to, ranges, labels }) => matches({ names: [name, network, action, from, to], ports: ranges, labels }),
  };
}
