//! Compares weft's list of a service's keys with the schema of the tested Compose.

use std::{collections::BTreeSet, fs};

use anyhow::{Context as _, ensure};
use serde_json::{Deserializer, Value};
use weft_testbed::current_program;

const LIST: &str = include_str!("../../../../agent/compose/src/review/keys.txt");

#[test]
#[ignore = "needs current Compose: run `make test-deploy`"]
fn every_key_of_the_tested_compose_is_listed() -> anyhow::Result<()> {
    let schema = embedded_schema(&fs::read(current_program("bin/docker-compose")?)?)?;
    let service = &schema["$defs"]["service"];

    let mut known: BTreeSet<_> = keys_of(service)?.cloned().collect();
    let build = keys_of(&service["properties"]["build"]["oneOf"][1])?;
    known.extend(build.map(|key| format!("build.{key}")));

    let rows = LIST.lines().filter(|line| !line.starts_with('#'));
    let listed: BTreeSet<_> =
        rows.filter_map(|line| line.split_whitespace().next()).map(String::from).collect();
    let differences: Vec<_> = known.symmetric_difference(&listed).collect();
    ensure!(differences.is_empty(), "Compose and keys.txt differ in {differences:?}");
    Ok(())
}

/// Finds the JSON schema in Compose's binary, because no command prints it.
fn embedded_schema(binary: &[u8]) -> anyhow::Result<Value> {
    let text = String::from_utf8_lossy(binary);
    let id = text.find(r#""$id": "compose_spec.json""#).context("Compose has no schema")?;
    let start = text[..id].rfind('{').context("the schema has no start")?;

    let mut values = Deserializer::from_str(&text[start..]).into_iter();
    Ok(values.next().context("the schema is empty")??)
}

fn keys_of(definition: &Value) -> anyhow::Result<impl Iterator<Item = &String>> {
    Ok(definition["properties"].as_object().context("the schema has another layout")?.keys())
}
