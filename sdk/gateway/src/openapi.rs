//! Builds the OpenAPI 3.1 document from the route table and the types of its queries and bodies.

use schemars::generate::SchemaSettings;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde_json::{Value, json};

use super::call::{BINARY, EVENT_STREAM, JSON};
use super::problem::Problem;
use super::routes::{PREFIX, Route};

type Describe = fn(&mut SchemaGenerator) -> Schema;

/// One form of a body.
#[derive(Clone, Copy)]
pub struct Media {
    kind: &'static str,
    schema: Describe,
}

pub const RAW: Media =
    Media { kind: BINARY, schema: |_| json_schema!({"type": "string", "format": "binary"}) };
pub const EVENTS: Media = Media { kind: EVENT_STREAM, schema: |_| json_schema!({"type": "string"}) };

pub fn json<T: JsonSchema>() -> Media {
    Media { kind: JSON, schema: SchemaGenerator::subschema_for::<T> }
}

pub struct Operation {
    summary: &'static str,
    query: Describe,
    pub headers: &'static [&'static str],
    pub takes: Vec<Media>,
    /// Empty for status 204.
    pub returns: Vec<Media>,
}

impl Operation {
    pub fn new<Q: JsonSchema>(summary: &'static str) -> Operation {
        Operation { summary, query: Q::json_schema, headers: &[], takes: Vec::new(), returns: Vec::new() }
    }
}

pub fn document(routes: &[Route]) -> Value {
    let settings = SchemaSettings::draft2020_12()
        .with(|settings| settings.definitions_path = "/components/schemas".into());
    let (mut schemas, mut paths) = (settings.into_generator(), json!({}));
    for Route { id, method, path, operation, .. } in routes {
        let path = format!("{PREFIX}{path}").replace('*', "");
        let problem =
            json!({"description": "An error", "content": content(&[json::<Problem>()], &mut schemas)});
        let mut description = json!({
            "operationId": id,
            "summary": operation.summary,
            "parameters": parameters(&path, operation, &mut schemas),
            "responses": {"default": problem},
        });
        if !operation.takes.is_empty() {
            description["requestBody"] =
                json!({"required": true, "content": content(&operation.takes, &mut schemas)});
        }
        match &operation.returns[..] {
            [] => description["responses"]["204"] = json!({"description": "Success"}),
            media => {
                description["responses"]["200"] =
                    json!({"description": "Success", "content": content(media, &mut schemas)})
            }
        }
        if *id == "get" {
            description["responses"]["304"] =
                json!({"description": "The value has the ETag in If-None-Match"});
        }
        paths[path][method.as_str().to_lowercase()] = description;
    }
    let bearer =
        json!({"type": "http", "scheme": "bearer", "description": "A broker token or a service key"});
    json!({
        "openapi": "3.1.0",
        "info": {"title": "Felix gateway", "version": "v1"},
        "security": [{"bearer": []}],
        "paths": paths,
        "components": {"schemas": schemas.take_definitions(true), "securitySchemes": {"bearer": bearer}},
    })
}

fn content(media: &[Media], schemas: &mut SchemaGenerator) -> Value {
    Value::from_iter(media.iter().map(|medium| (medium.kind, json!({"schema": (medium.schema)(schemas)}))))
}

fn parameters(path: &str, operation: &Operation, schemas: &mut SchemaGenerator) -> Vec<Value> {
    let text = |name: &str, place: &str| json!({"name": name, "in": place, "required": place == "path", "schema": {"type": "string"}});
    let in_path = path.split('/').filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'));
    let headers = operation.headers.iter().chain(&["Felix-Tenant"]).map(|name| text(name, "header"));
    let query = (operation.query)(schemas);
    let in_query =
        query.get("properties").and_then(Value::as_object).into_iter().flatten().map(|(name, schema)| {
            let mut schema = schema.clone();
            // An optional parameter is left out, not null.
            if let Some(first) = schema["type"].get(0).cloned() {
                schema["type"] = first;
            }
            json!({"name": name, "in": "query", "description": schema["description"], "schema": schema})
        });
    in_path.map(|name| text(name, "path")).chain(in_query).chain(headers).collect()
}
