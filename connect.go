package mongostore

import (
	"context"
	"fmt"
	"time"

	"go.mongodb.org/mongo-driver/v2/mongo"
	"go.mongodb.org/mongo-driver/v2/mongo/options"
	"go.mongodb.org/mongo-driver/v2/mongo/readpref"

	"github.com/execstore/mongostore/internal/mongox"
	"github.com/execstore/mongostore/internal/wait"
)

// Connect makes a client from uri and a Store on it, and pings the server until it
// answers or ctx ends, so that a process may start beside its server. Without a
// deadline it tries for 30 s. While it waits it says why to Config.Logger, at first and
// once a minute. A login that the server refuses is tried three times, 1 s and 2 s apart, and so
// is a ping that Atlas refuses for another reason; the error has the server's message. The
// database is that of cfg, whatever uri names. Close disconnects the client.
// Returns ErrInvalid if uri or cfg makes no sense, else the last error of the ping.
func Connect(ctx context.Context, uri string, cfg Config) (*Store, error) {
	client, err := mongo.Connect(options.Client().ApplyURI(uri))
	if err != nil {
		return nil, invalid("uri", mongox.InvalidURIReason(uri, err))
	}
	s, err := New(client, cfg)
	if err == nil {
		s.warnOfDatabase(uri, cfg)
		err = s.awaitServer(ctx)
	}
	if err != nil {
		_ = client.Disconnect(context.WithoutCancel(ctx))
		return nil, err
	}
	s.owned = true
	return s, nil
}

// warnOfDatabase says that the database in uri is not used, where that may surprise: one
// that Config names is meant, and admin is where users are.
func (s *Store) warnOfDatabase(uri string, cfg Config) {
	named := mongox.URIDatabase(uri)
	if named == "" || cfg.Database != "" || named == s.cfg.Database {
		return
	}
	s.cfg.Logger.Warn("mongostore: the database in the connection string is not used, Config.Database says where executions are",
		"not_used", named, "used", s.cfg.Database)
}

const (
	logins     = 3 // of a user that the server refuses: more could lock the account
	sayAgainIn = time.Minute

	firstPingTimeout = 2 * time.Second  // short, so that the log soon says why the server is unavailable
	pingTimeout      = 10 * time.Second // enough for TLS and a login on a distant server
)

// awaitServer pings until the server answers. A refused login is tried a few times, because
// users may be made while a server starts.
func (s *Store) awaitServer(ctx context.Context) error {
	if _, limited := ctx.Deadline(); !limited {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, 30*time.Second)
		defer cancel()
	}
	var said time.Time
	var refusal error // the server's last, which a ping that times out must not hide
	for refused, timeout := 0, firstPingTimeout; ; timeout = pingTimeout {
		err := s.ping(ctx, timeout)
		if err == nil {
			return nil
		}
		pause := 100 * time.Millisecond
		if mongox.IsLoginFailure(err) || mongox.HasCode(err, mongox.CodeAtlasError) { // which may be a login in other words
			refused++
			pause = time.Duration(refused) * time.Second
		}
		if mongox.IsLoginFailure(err) {
			err = fmt.Errorf("the server refuses the login: %w", err)
		}
		if mongox.IsCommandError(err) {
			refusal = err
		} else if refusal != nil {
			err = fmt.Errorf("%w; earlier: %w", err, refusal)
		}
		if time.Since(said) > sayAgainIn {
			s.cfg.Logger.Warn("mongostore: waiting for the server", "error", err)
			said = time.Now()
		}
		if refused == logins || !wait.For(ctx, pause) {
			return wrapErr("connect", "", err)
		}
	}
}

func (s *Store) ping(ctx context.Context, timeout time.Duration) error {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	return s.client.Ping(ctx, readpref.Primary())
}
