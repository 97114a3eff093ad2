// Package codec encodes users' Go values as BSON or JSON without silent loss: a value either
// round-trips or is rejected with the path of the field that would be lost.
package codec
