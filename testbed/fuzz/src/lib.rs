//! A deterministic mutation fuzzer for decoder tests. It works on any toolchain.
//!
//! `FUZZ_SEED` selects the mutations, and `FUZZ_INPUTS` their number. `make fuzz` sets both, and
//! runs every test with `fuzz_` in its name.

/// Default number of mutated inputs per target.
const INPUTS: u64 = 20_000;

/// Calls `target` with each seed and then with mutations of the seeds. Prints the input if `target`
/// panics.
///
/// # Panics
///
/// Panics if `seeds` is empty, or if `FUZZ_INPUTS` or `FUZZ_SEED` is not a number.
pub fn fuzz(seeds: &[Vec<u8>], mut target: impl FnMut(&[u8])) {
    let inputs = variable("FUZZ_INPUTS").unwrap_or(INPUTS);
    let mut random = Random::new(variable("FUZZ_SEED").unwrap_or(0));
    let mutations = (0..inputs).map(|_| mutate(seeds, &mut random));
    for input in seeds.iter().cloned().chain(mutations) {
        let guard = PrintOnPanic(&input);
        target(&input);
        std::mem::forget(guard);
    }
}

fn variable(name: &str) -> Option<u64> {
    let text = std::env::var(name).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{name} should be a number")))
}

/// A guard that prints the input if the target panics.
struct PrintOnPanic<'a>(&'a [u8]);

impl Drop for PrintOnPanic<'_> {
    #[expect(clippy::print_stderr, reason = "a failing test prints its input")]
    fn drop(&mut self) {
        eprintln!("input: {:?}", String::from_utf8_lossy(self.0));
        eprintln!("bytes: {:02x?}", self.0);
    }
}

/// Returns a random seed with a few mutations: byte changes, bit flips, truncation, duplication or
/// splicing.
fn mutate(seeds: &[Vec<u8>], random: &mut Random) -> Vec<u8> {
    let mut bytes = seeds[random.below(seeds.len())].clone();
    for _ in 0..=random.below(6) {
        let at = random.below(bytes.len() + 1);
        // Favour the first 100 bytes, where the headers are.
        let near = random.below(bytes.len().min(100) + 1);
        match random.below(7) {
            0..=1 => bytes.get_mut(near).into_iter().for_each(|byte| *byte = random.next() as u8),
            2 => bytes.get_mut(near).into_iter().for_each(|byte| *byte ^= 1 << random.below(8)),
            3 => bytes.get_mut(at).into_iter().for_each(|byte| *byte = random.next() as u8),
            4 => bytes.truncate(at),
            5 => bytes.extend_from_within(near..at.max(near)),
            _ => {
                let other = &seeds[random.below(seeds.len())];
                let from = random.below(other.len());
                bytes.truncate(at);
                bytes.extend(&other[from..]);
            }
        }
    }
    bytes
}

/// Marsaglia's xorshift generator.
struct Random(u64);

impl Random {
    fn new(seed: u64) -> Self {
        // The product of two odd numbers is never zero, which xorshift could not leave.
        Self((seed << 1 | 1).wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    fn next(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    fn below(&mut self, bound: usize) -> usize {
        (self.next() % bound.max(1) as u64) as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_selects_the_mutations() {
        let inputs = |seed| {
            let mut random = Random::new(seed);
            [(); 20].map(|()| mutate(&[vec![7; 50]], &mut random))
        };
        assert_eq!(inputs(1), inputs(1));
        for other in [0, 2, u64::MAX] {
            assert_ne!(inputs(1), inputs(other));
        }
    }
}
