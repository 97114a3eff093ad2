package stored

import (
	"bufio"
	"bytes"
	"context"
	"errors"
	"io"
	"slices"
	"strings"

	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
)

// dumpLine is one line of a dump: a document, an index, or a collection's options.
type dumpLine struct {
	In      string   `bson:"in"` // collection name
	Options bson.D   `bson:"options,omitempty"`
	Index   bson.Raw `bson:"index,omitempty"`
	Doc     bson.Raw `bson:"doc,omitempty"`
}

// Dump writes db as canonical Extended JSON, one document per line. A collection's options and indexes
// precede its documents.
func Dump(ctx context.Context, db *mongo.Database, to io.Writer) error {
	collections, err := db.ListCollectionSpecifications(ctx, bson.D{})
	if err != nil {
		return err
	}
	slices.SortFunc(collections, func(a, b mongo.CollectionSpecification) int { return strings.Compare(a.Name, b.Name) })
	for _, spec := range collections {
		name := spec.Name
		if err := writeOptions(to, spec); err != nil {
			return err
		}
		indexes, err := db.Collection(name).Indexes().List(ctx)
		if err != nil {
			return err
		}
		err = writeCursor(ctx, to, indexes, func(doc bson.Raw) dumpLine { return dumpLine{In: name, Index: doc} })
		if err != nil {
			return err
		}
		docs, err := db.Collection(name).Find(ctx, bson.D{}, options.Find().SetSort(bson.D{{Key: "_id", Value: 1}}))
		if err != nil {
			return err
		}
		if err := writeCursor(ctx, to, docs, func(doc bson.Raw) dumpLine { return dumpLine{In: name, Doc: doc} }); err != nil {
			return err
		}
	}
	return nil
}

func writeCursor(ctx context.Context, to io.Writer, docs *mongo.Cursor, toLine func(bson.Raw) dumpLine) error {
	var all []bson.Raw
	if err := docs.All(ctx, &all); err != nil {
		return err
	}
	for _, doc := range all {
		if err := toLine(doc).writeTo(to); err != nil {
			return err
		}
	}
	return nil
}

func writeOptions(to io.Writer, spec mongo.CollectionSpecification) error {
	l := dumpLine{In: spec.Name}
	if err := bson.Unmarshal(spec.Options, &l.Options); err != nil || len(l.Options) == 0 {
		return err
	}
	return l.writeTo(to)
}

func (l dumpLine) writeTo(to io.Writer) error {
	text, err := bson.MarshalExtJSON(l, true, false)
	if err == nil {
		_, err = to.Write(append(text, '\n'))
	}
	return err
}

// Restore loads the output of Dump into an empty database.
func Restore(ctx context.Context, db *mongo.Database, from io.Reader) error {
	lines := bufio.NewReader(from)
	for {
		text, err := lines.ReadBytes('\n')
		if len(bytes.TrimSpace(text)) == 0 {
			if errors.Is(err, io.EOF) {
				return nil
			}
			return err
		}
		var l dumpLine
		if err := bson.UnmarshalExtJSON(text, true, &l); err != nil {
			return err
		}
		switch {
		case l.Options != nil:
			err = db.RunCommand(ctx, append(bson.D{{Key: "create", Value: l.In}}, l.Options...)).Err()
		case l.Doc != nil:
			_, err = db.Collection(l.In).InsertOne(ctx, l.Doc)
		default:
			err = db.RunCommand(ctx, bson.D{{Key: "createIndexes", Value: l.In}, {Key: "indexes", Value: bson.A{l.Index}}}).Err()
		}
		if err != nil {
			return err
		}
	}
}
