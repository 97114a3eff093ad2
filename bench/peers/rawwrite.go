package main

import (
	"context"
	"crypto/rand"
	"encoding/json"

	"github.com/jackc/pgx/v5/pgxpool"
	"go.mongodb.org/mongo-driver/v2/bson"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/writeconcern"

	"github.com/execstore/mongostore/bench/peers/internal/jobs"
	"github.com/execstore/mongostore/bench/peers/internal/workload"
)

// rawWriteLatency times durable inserts on the peer's server, back to back and without the peer's library.
func rawWriteLatency(ctx context.Context, p openPeer, m *meter) error {
	uri, err := p.recreateDatabase(ctx, "raw")
	if err != nil {
		return err
	}
	write, disconnect, err := p.server.openRawWriter(ctx, uri)
	if err != nil {
		return err
	}
	defer disconnect()
	if err := write(ctx); err != nil { // the first write creates the collection or prepares the statement
		return err
	}
	return m.measureLatency(ctx, noPause, write, now)
}

func rawPayload() string {
	text, _ := json.Marshal(jobs.SamplePayload) // strings and integers always encode
	return string(text)
}

func (m *mongoServer) openRawWriter(_ context.Context, uri string) (func(context.Context) error, func(), error) {
	db, err := workload.Connect(uri, options.Client().SetWriteConcern(&writeconcern.WriteConcern{W: "majority", Journal: new(true)}))
	if err != nil {
		return nil, nil, err
	}
	coll := db.Collection("raw")
	payload := rawPayload()
	return func(ctx context.Context) error {
		_, err := coll.InsertOne(ctx, bson.D{{Key: "_id", Value: rand.Text()}, {Key: "payload", Value: payload}})
		return err
	}, func() { workload.Disconnect(db) }, nil
}

func (p *postgresServer) openRawWriter(ctx context.Context, uri string) (func(context.Context) error, func(), error) {
	pool, err := pgxpool.New(ctx, uri)
	if err != nil {
		return nil, nil, err
	}
	if _, err := pool.Exec(ctx, "CREATE TABLE raw (id text PRIMARY KEY, payload text)"); err != nil {
		pool.Close()
		return nil, nil, err
	}
	payload := rawPayload()
	return func(ctx context.Context) error {
		_, err := pool.Exec(ctx, "INSERT INTO raw VALUES ($1, $2)", rand.Text(), payload)
		return err
	}, pool.Close, nil
}
