// Package codec encodes users' Go values as BSON or JSON without silent loss. A value either decodes to the same data again, or is rejected
// with the path of the field that would be lost.
package codec
