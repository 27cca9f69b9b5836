//! Splits a flag's value as one CSV record, as Docker does.

/// Splits `text` at commas. A field in double quotes may contain commas, and `""` for a quote.
/// Quotes in any other field are literal, so that templates need no escaping.
pub fn fields(text: &str) -> Result<Vec<String>, String> {
    // A field may hold a password, so the error shows only the first one's key.
    let start = text.split(['=', ',']).next().unwrap_or_default();
    let invalid = || {
        format!(
            "invalid quotes in the value that starts with {start:?}: quote a whole field, as in a=1,\"b=2,3\""
        )
    };
    let (mut fields, mut rest) = (Vec::new(), text);
    loop {
        let (field, after) = match rest.strip_prefix('"') {
            Some(inside) => unquote(inside).ok_or_else(invalid)?,
            None => {
                let (field, after) = rest.split_at(rest.find(',').unwrap_or(rest.len()));
                (field.to_owned(), after)
            }
        };
        fields.push(field);
        if after.is_empty() {
            return Ok(fields);
        }
        rest = after.strip_prefix(',').ok_or_else(invalid)?;
    }
}

/// Returns the text before the closing quote, and the text after it.
fn unquote(mut rest: &str) -> Option<(String, &str)> {
    let mut field = String::new();
    loop {
        let (part, after) = rest.split_once('"')?;
        field.push_str(part);
        match after.strip_prefix('"') {
            Some(more) => rest = more,
            None => return Some((field, after)),
        }
        field.push('"');
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quoted_field_keeps_its_commas_and_quotes() {
        let text = r#"src=n,"volume-opt=o=addr=nas,vers=4","a=""b""",c={{"d"}},"#;
        let expected = [
            "src=n",
            "volume-opt=o=addr=nas,vers=4",
            r#"a="b""#,
            r#"c={{"d"}}"#,
            "",
        ];
        assert_eq!(fields(text).unwrap(), expected);
        for bad in [r#""a"#, r#""a"b"#, r#"a,"b"""#] {
            assert!(fields(bad).is_err(), "{bad}");
        }
    }
}
