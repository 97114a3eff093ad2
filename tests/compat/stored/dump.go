package stored

import (
	"bytes"
	"context"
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

// Restore loads the output of Dump into an empty database. It sends at most three commands for each collection, because each waits
// for the journal.
func Restore(ctx context.Context, db *mongo.Database, from io.Reader) error {
	collections, err := parseDump(from)
	if err != nil {
		return err
	}
	for _, c := range collections {
		if err := c.restore(ctx, db); err != nil {
			return err
		}
	}
	return nil
}

// dumpedCollection holds the lines of one collection.
type dumpedCollection struct {
	name          string
	options       bson.D
	indexes, docs []bson.Raw
}

func parseDump(from io.Reader) (collections []*dumpedCollection, _ error) {
	dump, err := io.ReadAll(from)
	if err != nil {
		return nil, err
	}
	var c *dumpedCollection
	for text := range bytes.Lines(bytes.TrimSpace(dump)) {
		var l dumpLine
		if err := bson.UnmarshalExtJSON(text, true, &l); err != nil {
			return nil, err
		}
		if c == nil || c.name != l.In {
			c = &dumpedCollection{name: l.In}
			collections = append(collections, c)
		}
		switch {
		case l.Options != nil:
			c.options = l.Options
		case l.Doc != nil:
			c.docs = append(c.docs, l.Doc)
		default:
			c.indexes = append(c.indexes, l.Index)
		}
	}
	return collections, nil
}

func (c *dumpedCollection) restore(ctx context.Context, db *mongo.Database) (err error) {
	if c.options != nil {
		err = db.RunCommand(ctx, append(bson.D{{Key: "create", Value: c.name}}, c.options...)).Err()
	}
	if err == nil && len(c.indexes) > 0 {
		err = db.RunCommand(ctx, bson.D{{Key: "createIndexes", Value: c.name}, {Key: "indexes", Value: c.indexes}}).Err()
	}
	if err == nil && len(c.docs) > 0 {
		_, err = db.Collection(c.name).InsertMany(ctx, c.docs)
	}
	return err
}
