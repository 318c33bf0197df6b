use super::*;

fn parse_error(text: &str) -> String {
    Expression::parse(text).expect_err("the expression must be rejected")
}

/// Test threads have the same stack size as the threads of the broker.
#[test]
fn nested_expressions_do_not_overflow_the_stack() {
    let nested = |open: &str, count: usize, close: &str| {
        format!("{}1{}", open.repeat(count), close.repeat(count))
    };
    // The counts keep each text below the length limit, so that it reaches the parser.
    for text in [
        nested("[", 490, "]"),
        nested("(", 490, ")"),
        nested("-(", 330, ")"),
        nested("{1:", 240, "}"),
        format!("1{}", "+1".repeat(490)),
        format!("true{}", "?true:true".repeat(90)),
        format!("topic{}", ".a[0]".repeat(150)) + " == 1",
    ] {
        parse_error(&text);
    }
    let message = Message::default();
    let deepest = nested("[", MAX_DEPTH, "]");
    let value = Expression::parse(&deepest)
        .expect("it is allowed")
        .value(&ExpressionContext::new(&message));
    assert!(value.expect("it can be evaluated").is_array());
    let sum = format!("1{}", "+1".repeat(MAX_DEPTH));
    let value =
        Expression::parse(&sum).expect("it is allowed").value(&ExpressionContext::new(&message));
    assert_eq!(value, Ok((MAX_DEPTH + 1).into()));
}

/// `serde_json` treats the key `$serde_json::private::RawValue` specially: it parses the key's
/// string value as JSON, with a new depth limit. If payloads were parsed that way, nested
/// strings could overflow the stack.
#[test]
fn no_key_of_a_payload_is_special() {
    let parse = |text: String| {
        let message = Message { payload: text.into(), ..Message::default() };
        ExpressionContext::new(&message).payload().clone()
    };
    let object = serde_json::json!({ "$serde_json::private::RawValue": "[1]" });
    let list = serde_json::json!([object, null, true, -1, u64::MAX, 1.5, "a\n", {}]);
    for value in [object, list] {
        assert_eq!(parse(value.to_string()), value);
        assert_eq!(parse(value.to_string().replace('$', r"\u0024")), value);
    }
    for invalid in ["1 2".to_owned(), "[".repeat(200) + &"]".repeat(200)] {
        assert_eq!(parse(invalid.clone()), Value::String(invalid));
    }
}

#[test]
fn loops_and_unknown_functions_are_rejected() {
    assert!(parse_error("payload.exists(a, a == 1.0)").contains("not supported"));
    assert!(parse_error("payload.map(topic, topic)").contains("not supported"));
    for name in ["matches('a')", "optional.of(1)", "foo(1)", "starts_with('a')", "duration('x')"] {
        let text = format!("topic.{name}");
        assert!(parse_error(&text).contains("unknown function"), "{text}");
    }
    let message = Message::default();
    let is_true = |text: &str| {
        let expression = Expression::parse(text).expect("it is valid");
        expression.is_true(&ExpressionContext::new(&message)).expect("it can be evaluated")
    };
    for text in [
        "bool('true') && int('1') == 1 && uint('1') == 1u && double('1') == 1.0",
        "string(1) == '1' && bytes('a').size() == 1",
        "'abc'.contains('b') && 'abc'.startsWith('a') && 'abc'.endsWith('c')",
        "'a' in ['a'] && !has({'a': 1}.b)",
        "type(topic) == string && type([]) == list && type({}) != null_type",
    ] {
        assert!(is_true(text), "{text}");
    }
}

#[test]
fn a_value_that_is_not_an_object_has_no_fields() {
    for payload in ["21.5", "online", "[1]", "null", "{}"] {
        let message = Message { payload: payload.into(), ..Message::default() };
        for (text, expected) in [
            ("has(payload.t)", Value::from(false)),
            ("!has(payload.t)", true.into()),
            ("[has(payload.t) ? payload.t : 0.0][0]", 0.into()),
            ("has(payload.t) && payload.t > 1.0", false.into()),
        ] {
            let expression = Expression::parse(text).expect("it is valid");
            let value = expression.value(&ExpressionContext::new(&message));
            assert_eq!(value, Ok(expected), "{text} for {payload}");
        }
    }
}

#[test]
fn the_fields_of_a_null_field_are_missing() {
    let message = Message { payload: r#"{"gps": null}"#.into(), ..Message::default() };
    let condition = Expression::parse("payload.gps.latitude > 1").expect("it is valid");
    assert_eq!(condition.is_true(&ExpressionContext::new(&message)), Ok(false));
}

/// If the condition evaluated to false instead of failing, the integration would skip the
/// message and leave no dead letter to inspect.
#[test]
fn a_condition_on_a_field_of_truncated_json_fails() {
    let message = Message { payload: r#"{"t": 2"#.into(), ..Message::default() };
    for text in ["payload.t > 1.0", "payload.alarm"] {
        let condition = Expression::parse(text).expect("it is valid");
        let result = condition.is_true(&ExpressionContext::new(&message));
        assert_eq!(result, Err("the payload is not a JSON object or array".into()), "{text}");
    }
}

#[test]
fn arithmetic_can_mix_integers_and_floating_point_numbers() {
    let payload = r#"{"t": 21.5, "count": 7, "ns": 1800000000000000001,
        "serial": 18446744073709551615}"#;
    let message = Message { payload: payload.into(), ..Message::default() };
    let value = |text: &str| {
        Expression::parse(text).expect("it is valid").value(&ExpressionContext::new(&message))
    };
    for (text, expected) in [
        ("payload.t * 9 / 5 + 32", Value::from(70.7)),
        ("10 - payload.count / 2", 6.5.into()),
        ("payload.count % 2 == 1", true.into()),
        ("qos + size('ab') + 1u", 3.into()),
        ("int(payload.count) / 2", 3.into()),
        ("payload.ns + 1", 1_800_000_000_000_000_002_i64.into()),
        ("payload.serial % 10", 5.into()),
        ("1u - 3", (-2).into()),
        ("has([payload][int(payload.count - 7)].t)", true.into()),
        ("payload.missing + 1", Value::Null),
        ("'a' + string(b'b' + b'c') + (['d'] + ['e'])[1]", "abce".into()),
    ] {
        assert_eq!(value(text), Ok(expected), "{text}");
    }
    assert!(value("'1' + 1").is_err());
    assert!(parse_error("payload.t * (9 / 5) + 32").contains("9.0 / 5"));
}

#[test]
fn large_integers_stay_exact() {
    let expression = Expression::parse("[payload]").expect("it is valid");
    for number in [Value::from(i64::MIN), i64::MAX.into(), u64::MAX.into()] {
        let message = Message { payload: number.to_string().into(), ..Message::default() };
        assert_eq!(
            expression.value(&ExpressionContext::new(&message)),
            Ok(Value::Array(vec![number]))
        );
    }
}

fn text_of(expression: &str, payload: &[u8]) -> Result<String, String> {
    let message = Message { payload: payload.to_vec().into(), ..Message::default() };
    Ok(Expression::parse(expression)?.output(&ExpressionContext::new(&message))?.text().into())
}

#[test]
fn payloads_keep_their_bytes_and_digits() {
    for (expression, payload, expected) in [
        ("payload", &b"21.50\n"[..], "21.50"),
        ("payload[1].a", b"[0, {\"a\": [1E400,\n \"\\\\\", \"\\\" \"]}]", r#"[1E400,"\\","\" "]"#),
        ("payload * 1", b"0.41099999999999998", "0.411"),
        ("payloadText", b" \"a\"\n", " \"a\"\n"),
        ("payloadText", b"\xff", "null"),
        ("payloadEncoding", b"\xff", "base64"),
        ("payloadEncoding", b"/w==", "null"),
        ("payloadBytes", b"1", "MQ=="),
        ("hex(payloadBytes)", b"\xff\0\x01", "ff0001"),
        ("xmlEscape(payloadText)", b"</a>&\"", "&lt;/a&gt;&amp;&quot;"),
    ] {
        assert_eq!(text_of(expression, payload).as_deref(), Ok(expected), "{expression}");
    }
}

#[test]
fn device_times_are_converted_in_any_unit() {
    let time = |payload: &str| text_of("timestamp(payload)", payload.as_bytes());
    for payload in [
        "1767225600.12",
        "1767225600120",
        "\"1767225600120000\"",
        "1767225600120000000",
        "2026-01-01T01:00:00.120+01:00",
    ] {
        assert_eq!(time(payload).as_deref(), Ok("2026-01-01T00:00:00.12Z"), "{payload}");
        assert_eq!(
            text_of("unixMillis(payload)", payload.as_bytes()).as_deref(),
            Ok("1767225600120")
        );
    }
    assert_eq!(time("-0.5").as_deref(), Ok("1969-12-31T23:59:59.5Z"));
    for invalid in ["noon", "1e300", "[]", "2026-01-01T00:00:00", "9999-12-31T23:59:59-23:00"] {
        assert!(time(invalid).is_err(), "{invalid}");
    }
}
