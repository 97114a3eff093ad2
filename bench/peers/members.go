package main

import (
	"context"
	"time"

	"github.com/execstore/mongostore/bench/internal/pages"
	"github.com/execstore/mongostore/internal/testenv/mongod"
)

const (
	memberRoundTrip = 5 * time.Millisecond
	memberDelay     = memberRoundTrip / 2 // added to each message between two members
)

// runMembers measures workflows and latencies on MongoDB and PostgreSQL, each with three members that are memberRoundTrip apart.
func runMembers(ctx context.Context) error {
	set := &delayedSet{}
	defer set.stop()
	uri, err := set.start(ctx)
	if err != nil {
		return err
	}
	primary, err := connectMongo(uri)
	if err != nil {
		return err
	}
	defer primary.close()
	postgres := &delayedPostgres{}
	defer postgres.stop()
	if err := postgres.start(ctx); err != nil {
		return err
	}
	return measureMembers(ctx, primary, postgres)
}

func measureMembers(ctx context.Context, mongo *mongoServer, postgres *delayedPostgres) error {
	if err := checkReplicatedWrites(ctx, "MongoDB", mongo); err != nil {
		return err
	}
	if err := checkReplicatedWrites(ctx, "PostgreSQL", postgres.primary); err != nil {
		return err
	}
	peers := append(mongostorePeers(mongo), peer{riverName, postgres.primary}, peer{dbosName, postgres.primary})
	results, err := measureNoop(ctx, memberGroups(), peers)
	if err != nil {
		return err
	}
	if err := postgres.checkQuorum(ctx); err != nil { // a lost standby would have left more CPU to the others
		return err
	}
	results.print(loneTables...)
	return publish(func(all *Results) { all.replace(pages.MembersPrefix(results.Versions), *results) })
}

// delayedSet is a replica set whose members know each other only by the addresses of delaying proxies.
type delayedSet struct {
	members []*mongod.Process
	proxies []*delayProxy
}

// start returns the URI of a direct connection to the primary, which has no delay.
func (s *delayedSet) start(ctx context.Context) (uri string, err error) {
	binary, err := mongod.Sources{mongod.FromURI, mongod.FromPath, mongod.FromConda, mongod.FromDownload}.Binary(ctx)
	if err != nil {
		return "", err
	}
	ctx, cancel := context.WithTimeout(ctx, 2*time.Minute)
	defer cancel()
	var hosts []string
	for range 3 {
		member, err := mongod.Start(ctx, mongod.Config{Binary: binary, ReplicaSet: mongod.SetName, CacheGB: 1})
		if err != nil {
			return "", err
		}
		s.members = append(s.members, member)
		proxy, err := startDelayProxy(member.Addr(), memberDelay)
		if err != nil {
			return "", err
		}
		s.proxies = append(s.proxies, proxy)
		hosts = append(hosts, proxy.addr())
	}
	if err := mongod.InitiateAt(ctx, s.members[0].URI(), hosts...); err != nil {
		return "", err
	}
	for _, member := range s.members {
		if err := mongod.WaitMember(ctx, member.URI()); err != nil {
			return "", err
		}
	}
	primary, err := mongod.WaitPrimary(ctx, s.members...)
	return s.members[primary].URI(), err
}

func (s *delayedSet) stop() {
	for _, member := range s.members {
		member.Stop()
	}
	for _, proxy := range s.proxies {
		proxy.stop()
	}
}
