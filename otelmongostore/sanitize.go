package otelmongostore

import (
	"go.opentelemetry.io/otel/attribute"

	"github.com/execstore/mongostore/internal/base/texts"
)

// sanitizeAttributes returns a copy of attributes in which all text is valid UTF-8 of bounded length. OTLP exporters drop
// a whole batch for one invalid string, and collectors reject batches that are too large.
func sanitizeAttributes(attributes ...attribute.KeyValue) []attribute.KeyValue {
	clean := make([]attribute.KeyValue, len(attributes))
	for i, a := range attributes {
		clean[i] = attribute.KeyValue{Key: attribute.Key(texts.Truncate(string(a.Key))), Value: sanitizeValue(a.Value)}
	}
	return clean
}

func sanitizeValue(v attribute.Value) attribute.Value {
	switch v.Type() {
	case attribute.STRING:
		return attribute.StringValue(texts.Truncate(v.AsString()))
	case attribute.STRINGSLICE:
		return attribute.StringSliceValue(mapSlice(v.AsStringSlice(), texts.Truncate))
	case attribute.SLICE:
		return attribute.SliceValue(mapSlice(v.AsSlice(), sanitizeValue)...)
	}
	return v
}

func mapSlice[T any](items []T, f func(T) T) []T {
	results := make([]T, len(items))
	for i, item := range items {
		results[i] = f(item)
	}
	return results
}
