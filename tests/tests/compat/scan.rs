//! Extracts serialized names from Rust source, using serde's own interpretation of its attributes.
//! Unlike sample values, the source also shows private types, rare variants and fields that are usually omitted.

use std::collections::BTreeSet;

use proc_macro2::{TokenStream, TokenTree};
use serde_derive_internals::ast::{Container, Data, Field};
use serde_derive_internals::attr::TagType;
use serde_derive_internals::{Ctxt, Derive};
use syn::{DeriveInput, Item, Member, Type, parse_quote};

/// The serialized form of one type or one `json!` literal.
#[derive(Default)]
pub(crate) struct Shape {
    pub(crate) label: String,
    /// `field`, `Variant` and `Variant.field`. A `#` introduces an attribute that changes the representation.
    pub(crate) names: BTreeSet<String>,
    /// The fields without which decoding fails.
    pub(crate) required: BTreeSet<String>,
}

pub(crate) fn shapes(source: &str) -> Vec<Shape> {
    let mut shapes = Vec::new();
    scan_items(syn::parse_file(source).unwrap().items, &mut shapes);
    scan_json_macros(source.parse().unwrap(), &mut shapes);
    shapes
}

fn scan_items(items: Vec<Item>, shapes: &mut Vec<Shape>) {
    for item in items {
        match item {
            Item::Struct(item) => shapes.extend(shape_of(&item.into())),
            Item::Enum(item) => shapes.extend(shape_of(&item.into())),
            Item::Mod(module) if module.ident != "tests" => {
                scan_items(module.content.map(|(_, items)| items).unwrap_or_default(), shapes);
            }
            _ => {}
        }
    }
}

fn derives(input: &DeriveInput, name: &str) -> bool {
    let lists = input.attrs.iter().filter(|attr| attr.path().is_ident("derive"));
    lists
        .flat_map(|attr| attr.meta.require_list().unwrap().tokens.clone())
        .any(|token| token.to_string() == name)
}

fn shape_of(input: &DeriveInput) -> Option<Shape> {
    if !derives(input, "Serialize") {
        return None;
    }
    let errors = Ctxt::new();
    let container = Container::from_ast(&errors, input, Derive::Serialize, &parse_quote!(private));
    errors.check().unwrap();
    let Container { attrs, data, .. } = container.unwrap();
    if attrs.transparent() || attrs.type_into().is_some() {
        return None;
    }
    let mut shape = Shape { label: input.ident.to_string(), ..Shape::default() };
    match data {
        Data::Struct(_, fields) => add_fields(&mut shape, "", &fields),
        Data::Enum(variants) => {
            shape.names.insert(match attrs.tag() {
                TagType::External => "#enum".to_owned(),
                TagType::Internal { tag } => format!("#tag={tag}"),
                TagType::Adjacent { tag, content } => format!("#tag={tag},content={content}"),
                TagType::None => "#untagged".to_owned(),
            });
            for variant in variants.iter().filter(|variant| !variant.attrs.skip_serializing()) {
                let name = variant.attrs.name().serialize_name();
                if variant.attrs.aliases().contains(name) {
                    shape.names.insert(name.to_string());
                    add_fields(&mut shape, &format!("{name}."), &variant.fields);
                }
            }
        }
    }
    if !derives(input, "Deserialize") || !attrs.default().is_none() {
        shape.required.clear();
    }
    Some(shape)
}

fn add_fields(shape: &mut Shape, prefix: &str, fields: &[Field<'_>]) {
    for Field { attrs, member, ty, .. } in fields {
        let name = attrs.name().serialize_name();
        let both_ways =
            !attrs.skip_serializing() && !attrs.skip_deserializing() && attrs.aliases().contains(name);
        if !both_ways {
            continue;
        }
        let name = format!("{prefix}{name}{}", if attrs.flatten() { "#flatten" } else { "" });
        let is_option = matches!(ty, Type::Path(ty) if ty.path.segments.last().unwrap().ident == "Option");
        let optional = !attrs.default().is_none() || (is_option && attrs.deserialize_with().is_none());
        if !optional || matches!(member, Member::Unnamed(_)) {
            shape.required.insert(name.clone());
        }
        shape.names.insert(name);
    }
}

fn scan_json_macros(tokens: TokenStream, shapes: &mut Vec<Shape>) {
    let tokens: Vec<_> = tokens.into_iter().collect();
    for (at, token) in tokens.iter().enumerate() {
        let TokenTree::Group(group) = token else { continue };
        match &tokens[..at] {
            [.., TokenTree::Ident(name), TokenTree::Punct(bang)]
                if name == "json" && bang.as_char() == '!' =>
            {
                let names = json_keys(group.stream());
                shapes.push(Shape { label: "json!".to_owned(), names, ..Shape::default() });
            }
            _ => scan_json_macros(group.stream(), shapes),
        }
    }
}

fn json_keys(tokens: TokenStream) -> BTreeSet<String> {
    let mut keys = BTreeSet::new();
    let mut tokens = tokens.into_iter().peekable();
    while let Some(token) = tokens.next() {
        match (token, tokens.peek()) {
            (TokenTree::Group(group), _) => keys.extend(json_keys(group.stream())),
            (TokenTree::Literal(key), Some(TokenTree::Punct(colon))) if colon.as_char() == ':' => {
                keys.insert(key.to_string().trim_matches('"').to_owned());
            }
            _ => {}
        }
    }
    keys
}
