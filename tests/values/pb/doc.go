// Package pb has one protobuf message of the Open Struct API, and one of the Opaque API.
package pb

//go:generate protoc --go_out=. --go_opt=paths=source_relative open.proto
//go:generate protoc --go_out=. --go_opt=paths=source_relative,default_api_level=API_OPAQUE opaque.proto
