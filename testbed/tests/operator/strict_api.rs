//! Every API route rejects input that it would otherwise ignore.

use anyhow::{Context as _, ensure};
use serde_json::{Map, Value, json};
use weft_testbed::{Host, Lab, api_call};

const TYPO: &str = "misspelt";

#[test]
fn every_route_rejects_unknown_input() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    let document = api_call(host, "GET", "/v1/openapi.json", "")?.body;
    let (mut wrong, mut nested) = (Vec::new(), 0);
    for (route, operations) in document["paths"].as_object().context("no paths")? {
        // This route passes its query string on to another node.
        let forwards_query = route.ends_with("{path}");
        let path = route.replace(['{', '}'], "");
        for (method, operation) in operations.as_object().context("no operations")? {
            let method = method.to_uppercase();
            let mut expect = |path: &str, body: &str, word: &str| -> anyhow::Result<()> {
                let answer = api_call(host, &method, path, body)?;
                let error = answer.body["error"].as_str().unwrap_or_default();
                if answer.status != 400 || !error.contains(word) {
                    wrong.push(format!("{method} {path} {body}: {answer:?}"));
                }
                Ok(())
            };
            if !forwards_query {
                expect(&format!("{path}?{TYPO}=1"), "", TYPO)?;
            }
            let schema = &operation["requestBody"]["content"]["application/json"]["schema"];
            if schema.is_null() {
                expect(&path, &json!({TYPO: 1}).to_string(), TYPO)?;
                continue;
            }
            let Examples { valid, misspelt } = examples(&document, schema, "");
            expect(&path, &format!("{valid}}}"), "trailing")?;
            nested += misspelt.len() - 1;
            for body in misspelt {
                expect(&path, &body.to_string(), TYPO)?;
            }
        }
    }
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    ensure!(nested > 10, "only {nested} nested objects were tested");
    lab.finish();
    Ok(())
}

/// Values generated from a schema.
struct Examples {
    /// A value with only the required fields.
    valid: Value,
    /// For each struct at any depth, a value that is valid except for one field of that struct.
    misspelt: Vec<Value>,
}

fn examples(document: &Value, schema: &Value, field: &str) -> Examples {
    if let Some(target) = schema["$ref"].as_str().and_then(|to| document.pointer(&to[1..])) {
        return examples(document, target, field);
    }
    if let Some(variants) = schema["oneOf"].as_array().or_else(|| schema["anyOf"].as_array()) {
        let all: Vec<_> = variants.iter().map(|its| examples(document, its, field)).collect();
        let valid = all[0].valid.clone();
        // The object that wraps an enum variant has exactly one key, so serde rejects a second.
        let is_wrapper = |value: &Value| schema["oneOf"].is_array() && value.get(TYPO).is_some();
        let misspelt = all.into_iter().flat_map(|its| its.misspelt);
        return Examples { valid, misspelt: misspelt.filter(|its| !is_wrapper(its)).collect() };
    }
    if let Some(items) = schema.get("items") {
        let misspelt = examples(document, items, field).misspelt;
        return Examples {
            valid: json!([]),
            misspelt: misspelt.iter().map(|its| json!([its])).collect(),
        };
    }
    let Some(properties) = schema["properties"].as_object() else {
        return Examples { valid: scalar(schema, field), misspelt: Vec::new() };
    };
    let fields: Vec<_> =
        properties.iter().map(|(name, its)| (name, examples(document, its, name))).collect();
    let is_required =
        |name: &str| schema["required"].as_array().is_some_and(|all| all.contains(&json!(name)));
    let required = fields.iter().filter(|(name, _)| is_required(name));
    let valid: Map<_, _> =
        required.map(|(name, its)| ((*name).clone(), its.valid.clone())).collect();
    let with = |name: &str, value: Value| {
        let mut object = valid.clone();
        object.insert(name.to_owned(), value);
        Value::Object(object)
    };
    let mut misspelt = vec![with(TYPO, json!(1))];
    for (name, its) in fields {
        misspelt.extend(its.misspelt.into_iter().map(|value| with(name, value)));
    }
    Examples { valid: Value::Object(valid), misspelt }
}

fn scalar(schema: &Value, field: &str) -> Value {
    let keyword = schema.get("const").or_else(|| schema["enum"].get(0));
    keyword.cloned().unwrap_or_else(|| match schema["type"].as_str() {
        Some("integer") => json!(1),
        Some("boolean") => json!(false),
        _ if field == "address" => json!("127.0.0.1:1"),
        _ if field == "id" => json!("0".repeat(32)),
        _ => json!(field.replace('_', "-")),
    })
}

#[test]
fn responses_are_valid_requests() -> anyhow::Result<()> {
    let lab = Lab::cluster(1)?;
    let host = lab.host(1);
    lab.create_network("app")?;
    host.weft("service create web --network app --port 80 --check http:80/ -p 8080:80")?.ok()?;
    host.weft("policy deny app --from role=api --to web --port 80")?.ok()?;

    let service = call(host, "GET", "/v1/services/web", &Value::Null)?;
    let update = json!({
        "published": service["published"], "ports": service["ports"], "check": service["check"],
    });
    let updated = call(host, "PATCH", "/v1/services/web", &update)?;
    ensure!(updated["published"][0]["port"] == 8080, "{updated}");
    call(host, "POST", "/v1/services/web/publications", &service["published"][0])?;

    let policies = call(host, "GET", "/v1/policies", &Value::Null)?;
    let name = call(host, "POST", "/v1/networks/app/policies", &policies[0])?;
    ensure!(name == policies[0]["name"], "{name} differs from {policies}");
    lab.finish();
    Ok(())
}

fn call(host: &Host, method: &str, path: &str, body: &Value) -> anyhow::Result<Value> {
    let answer = api_call(host, method, path, &body.to_string())?;
    ensure!(answer.status < 300, "{method} {path} {body}: {answer:?}");
    Ok(answer.body)
}
