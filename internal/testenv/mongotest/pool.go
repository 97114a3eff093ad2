package mongotest

import (
	"context"
	"errors"
	"maps"
	"testing"

	"github.com/stretchr/testify/require"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"

	"github.com/execstore/mongostore/internal/testenv/mongod"
)

const pooledPrefix = "pool_"

// IndexedDatabase is like [Server.Database] but returns a database prepared by setup. Creating indexes costs
// more than most tests, so the database is reset when the test ends and reused, without calling setup, by a
// later test with the same schema name. It is dropped instead if the test failed or changed an index or a
// collection's options.
//
// A test whose writes may reach the server after the test ends must use [Server.Database]. So must a test of
// query plans: an index that has ever held an array stays multikey, which changes plans.
func (s *Server) IndexedDatabase(tb testing.TB, schema string, setup func(client *mongo.Client, database string)) (*mongo.Client, string) {
	tb.Helper()
	client, err := s.sharedClient()
	require.NoError(tb, err)
	pooled, reused := s.takeIdle(schema)
	if !reused {
		pooled = &pooledDatabase{db: client.Database(pooledPrefix + mongod.DatabaseName(schema))}
	}
	tb.Cleanup(func() {
		ctx, cancel := context.WithTimeout(context.Background(), Timeout)
		defer cancel()
		if !tb.Failed() && pooled.reset(ctx, tb) {
			s.advanceRouterClocks(ctx, tb, client)
			s.putIdle(schema, pooled)
			return
		}
		require.NoError(tb, pooled.db.Drop(ctx))
	})
	if !reused {
		setup(client, pooled.db.Name())
		pooled.recordState(tb.Context(), tb)
	}
	return client, pooled.db.Name()
}

// advanceRouterClocks tells every router the cluster time of client. A router takes a transaction's snapshot at the latest
// time that it knows, so the next test could otherwise find the documents that a reset has deleted through another router.
func (s *Server) advanceRouterClocks(ctx context.Context, tb testing.TB, client *mongo.Client) {
	if !s.sharded {
		return
	}
	ping := bson.D{{Key: "ping", Value: 1}}
	reply, err := client.Database("admin").RunCommand(ctx, ping).Raw()
	require.NoError(tb, err)
	clusterTime, err := bson.Marshal(bson.D{{Key: "$clusterTime", Value: reply.Lookup("$clusterTime")}})
	require.NoError(tb, err)
	for _, host := range options.Client().ApplyURI(s.uri).Hosts {
		router, err := mongo.Connect(options.Client().ApplyURI(s.uri).SetHosts([]string{host}))
		require.NoError(tb, err)
		err = router.UseSession(ctx, func(ctx context.Context) error {
			if err := mongo.SessionFromContext(ctx).AdvanceClusterTime(clusterTime); err != nil {
				return err
			}
			return router.Database("admin").RunCommand(ctx, ping).Err()
		})
		require.NoError(tb, errors.Join(err, router.Disconnect(ctx)))
	}
}

func (s *Server) takeIdle(schema string) (*pooledDatabase, bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	idle := s.idle[schema]
	if len(idle) == 0 {
		return nil, false
	}
	s.idle[schema] = idle[1:]
	return idle[0], true
}

func (s *Server) putIdle(schema string, pooled *pooledDatabase) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.idle == nil {
		s.idle = map[string][]*pooledDatabase{}
	}
	s.idle[schema] = append(s.idle[schema], pooled)
}

// pooledDatabase is a reusable database with a record of each collection's state after setup.
type pooledDatabase struct {
	db        *mongo.Database
	catalog   map[string]string
	documents map[string][]bson.Raw
}

func (p *pooledDatabase) recordState(ctx context.Context, tb testing.TB) {
	p.catalog = readCatalog(ctx, tb, p.db)
	p.documents = map[string][]bson.Raw{}
	for name := range p.catalog {
		cursor, err := p.db.Collection(name).Find(ctx, bson.D{})
		require.NoError(tb, err)
		var documents []bson.Raw
		require.NoError(tb, cursor.All(ctx, &documents))
		p.documents[name] = documents
	}
}

// maxResetDocuments is the size above which dropping a collection is cheaper than emptying it.
const maxResetDocuments = 1000

// reset restores the state recorded after setup and reports whether that was possible.
func (p *pooledDatabase) reset(ctx context.Context, tb testing.TB) bool {
	catalog := readCatalog(ctx, tb, p.db)
	for name := range catalog {
		if _, recorded := p.catalog[name]; !recorded {
			require.NoError(tb, p.db.Collection(name).Drop(ctx))
			delete(catalog, name)
		}
	}
	if !maps.Equal(catalog, p.catalog) {
		return false
	}
	for name, documents := range p.documents {
		coll := p.db.Collection(name)
		n, err := coll.EstimatedDocumentCount(ctx)
		require.NoError(tb, err)
		if n > maxResetDocuments {
			return false
		}
		_, err = coll.DeleteMany(ctx, bson.D{})
		require.NoError(tb, err)
		if len(documents) > 0 {
			_, err = coll.InsertMany(ctx, documents)
			require.NoError(tb, err)
		}
		require.NoError(tb, p.db.RunCommand(ctx, bson.D{{Key: "planCacheClear", Value: name}}).Err())
	}
	return true
}

// readCatalog returns the options and the indexes of each collection, in a form for comparison.
func readCatalog(ctx context.Context, tb testing.TB, db *mongo.Database) map[string]string {
	specs, err := db.ListCollectionSpecifications(ctx, bson.D{})
	require.NoError(tb, err)
	catalog := map[string]string{}
	for _, spec := range specs {
		catalog[spec.Name] = string(spec.Options)
		if spec.Type != "collection" {
			continue
		}
		cursor, err := db.Collection(spec.Name).Indexes().List(ctx)
		require.NoError(tb, err)
		var indexes []bson.Raw
		require.NoError(tb, cursor.All(ctx, &indexes))
		for _, index := range indexes {
			catalog[spec.Name] += string(index)
		}
	}
	return catalog
}
