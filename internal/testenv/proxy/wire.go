package proxy

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"io"
	"strconv"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/x/bsonx/bsoncore"
)

// Wire protocol opcodes that current drivers and servers use.
const (
	opReply      = 1    // reply to the handshake
	opQuery      = 2004 // handshake request
	opCompressed = 2012
	opMsg        = 2013
)

const (
	headerSize   = 16
	maxFrameSize = 48_000_000
	moreToCome   = 1 << 1 // OP_MSG flag: a request expects no reply, or a reply is followed by another
)

// frame is one wire protocol message.
type frame struct {
	raw        []byte
	requestID  int32
	responseTo int32
	opCode     int32
}

func readFrame(r io.Reader) (frame, error) {
	header := make([]byte, headerSize)
	if _, err := io.ReadFull(r, header); err != nil {
		return frame{}, err
	}
	size := int32(binary.LittleEndian.Uint32(header))
	if size < headerSize || size > maxFrameSize {
		return frame{}, fmt.Errorf("invalid message size of %d bytes", size)
	}
	raw := append(make([]byte, 0, size), header...)[:size]
	if _, err := io.ReadFull(r, raw[headerSize:]); err != nil {
		return frame{}, err
	}
	return frame{
		raw:        raw,
		requestID:  int32(binary.LittleEndian.Uint32(raw[4:])),
		responseTo: int32(binary.LittleEndian.Uint32(raw[8:])),
		opCode:     int32(binary.LittleEndian.Uint32(raw[12:])),
	}, nil
}

// flags returns the flag bits of an OP_MSG, or 0 for other opcodes.
func (f frame) flags() uint32 {
	if f.opCode != opMsg || len(f.raw) < headerSize+4 {
		return 0
	}
	return binary.LittleEndian.Uint32(f.raw[headerSize:])
}

// body returns the command or reply of an OP_MSG as one document, with each document sequence added as an
// array field.
func (f frame) body() (bson.Raw, error) {
	const checksumPresent = 1 << 0
	rest := f.raw[headerSize+4:]
	if f.flags()&checksumPresent != 0 {
		rest = rest[:max(0, len(rest)-4)]
	}
	var main bsoncore.Document
	var sequences []byte // the document sequences, encoded as BSON array elements
	for len(rest) > 0 {
		kind := rest[0]
		size, _, ok := bsoncore.ReadLength(rest[1:])
		if !ok || size < 5 || int(size) > len(rest)-1 {
			return nil, fmt.Errorf("OP_MSG section of kind %d has an invalid size", kind)
		}
		section := rest[1 : 1+size]
		rest = rest[1+size:]
		switch kind {
		case 0:
			main = section
		case 1:
			name, documents, found := bytes.Cut(section[4:], []byte{0})
			if !found {
				return nil, fmt.Errorf("OP_MSG document sequence has no identifier")
			}
			array, err := sequenceArray(documents)
			if err != nil {
				return nil, err
			}
			sequences = bsoncore.AppendArrayElement(sequences, string(name), array)
		default:
			return nil, fmt.Errorf("OP_MSG section has unknown kind %d", kind)
		}
	}
	if len(main) < 5 {
		return nil, fmt.Errorf("OP_MSG has no body section")
	}
	if sequences == nil {
		return bson.Raw(main), nil
	}
	elements := main[4 : len(main)-1]
	return bson.Raw(bsoncore.BuildDocument(nil, elements, sequences)), nil
}

func sequenceArray(documents []byte) (bsoncore.Array, error) {
	index, array := bsoncore.AppendArrayStart(nil)
	for i := 0; len(documents) > 0; i++ {
		doc, rest, ok := bsoncore.ReadDocument(documents)
		if !ok {
			return nil, fmt.Errorf("OP_MSG document sequence is truncated")
		}
		array = bsoncore.AppendDocumentElement(array, strconv.Itoa(i), doc)
		documents = rest
	}
	array, err := bsoncore.AppendArrayEnd(array, index)
	return bsoncore.Array(array), err
}

// commandName returns the name of a command: the first key of its body.
func commandName(body bson.Raw) string {
	first, err := body.IndexErr(0)
	if err != nil {
		return ""
	}
	return first.Key()
}

// answer returns an OP_MSG that replies to f.
func (f frame) answer(reply bson.D) []byte { return newMessage(0, f.requestID, reply) }

// newMessage returns an OP_MSG with one section.
func newMessage(requestID, responseTo int32, doc bson.D) []byte {
	body, _ := bson.Marshal(doc)
	raw := append(make([]byte, headerSize+5), body...) // the flags and the kind of the section stay zero
	binary.LittleEndian.PutUint32(raw, uint32(len(raw)))
	binary.LittleEndian.PutUint32(raw[4:], uint32(requestID))
	binary.LittleEndian.PutUint32(raw[8:], uint32(responseTo))
	binary.LittleEndian.PutUint32(raw[12:], opMsg)
	return raw
}
