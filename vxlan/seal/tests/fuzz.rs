//! Runs the fuzz targets on stable Rust with a fixed number of seeded mutations. Use `make fuzz`
//! for coverage-guided fuzzing with libFuzzer.

#[expect(unreachable_pub, reason = "the library of the fuzz targets, whose public items these are")]
#[path = "../fuzz/src/lib.rs"]
mod targets;

#[test]
fn fuzz_frame_parsing() {
    fuzz("frames", targets::frames);
}

#[test]
fn fuzz_segmentation() {
    fuzz("split", targets::split);
}

#[test]
fn fuzz_coalescing() {
    fuzz("coalesce", targets::coalesce);
}

#[test]
fn fuzz_packet_opening() {
    fuzz("packets", targets::packets);
}

fn fuzz(name: &str, target: fn(&[u8])) {
    let seeds = targets::seeds();
    let (_, seeds) = seeds.iter().find(|(target, _)| *target == name).expect("it has seeds");
    weft_fuzz::fuzz(seeds, target);
}
